"""Tests for verdicts, which state whether and where a hierarchy is in service, why, and what to do next."""

import re
from copy import deepcopy
from pathlib import Path

import pytest
from msgspec import json, structs

from agent.api.guest_view import filter_report
from agent.api.reports import Saying
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.evidence import Evidence
from agent.core.enums import Reason
from agent.core.policy.ownership.takeover import REPORTED_BLOCKERS
from agent.core.text.phrases import message
from agent.health.client_faults import advise
from agent.health.health import further_advice, problem_sentence, with_health
from agent.health.verdict import NO_MAJORITY_REASONS, compute_verdict, verdict_sentence, with_verdicts
from agent.i18n import LANGUAGES, texts
from tests.health.causes.test_cause_wording import list_further_advice
from tests.health.causes.test_causes import list_all_entries
from tests.health.test_health import CASES as HEALTH_CASES
from tests.health.verdict_cases import CASES, waiting_status, with_standby
from tests.support.messages import english


@pytest.mark.parametrize("name", CASES)
def test_verdict_has_expected_headline_reasons_tone_and_commands(name: str) -> None:
    case = CASES[name]
    hierarchy = with_verdicts(case.report).hierarchies[0]
    assert hierarchy.verdict is not None
    headline = hierarchy.verdict.headline or Saying(id=hierarchy.verdict.id, values=hierarchy.verdict.values)
    assert [headline, *hierarchy.verdict.why] == case.messages
    words = texts()
    what = words.fill(words.headline[headline.id], headline.values)
    reasons = [words.fill(words.why[reason.id], reason.values) for reason in hierarchy.verdict.why]
    assert verdict_sentence(hierarchy) == "; ".join(
        [english("page.is", name="groupware", what=what), *reasons]
    )
    assert hierarchy.verdict.tone == case.tone
    assert tuple(each.command for each in hierarchy.verdict.advice if each.command) == case.commands


def test_verdict_has_advice_unless_tone_is_ok() -> None:
    for name, case in CASES.items():
        verdict = compute_verdict(case.report, case.report.hierarchies[0])
        remedies = [advice for advice in verdict.advice if advice.id != "unwatched"]
        assert bool(remedies) != (verdict.tone == "ok"), name


def test_every_verdict_message_is_used_and_gets_its_placeholders() -> None:
    verdicts = [compute_verdict(case.report, case.report.hierarchies[0]) for case in CASES.values()]
    said: dict[str, list[Saying]] = {
        "headline": [verdict.headline or verdict for verdict in verdicts],
        "why": [each for verdict in verdicts for each in verdict.why],
        "advice": [each for verdict in verdicts for each in verdict.advice],
    }
    said["advice"].append(Saying(id="free-space", values={"path": "/", "node": "db-01"}))  # from space.js
    said["advice"].append(Saying(id="has-room", values={"path": "/"}))  # It needs a later measurement.
    for case in HEALTH_CASES.values():
        report = with_health(case.report, case.evidence)
        said["advice"] += further_advice(report)
        said["headline"] += [
            view.verdict.headline or view.verdict for view in report.hierarchies if view.verdict
        ]
    said["advice"] += [entry.advice for entry in list_all_entries() if entry.advice]
    said["advice"] += list_further_advice()
    for kind in ("subnet-unrouted", "certificate-outdated", "clients-waiting", "connections-exhausted"):
        for phrase in ({"id": kind}, {"id": kind, "command": "aws"}):
            advice = advise(ConditionView(node="db-01", kind=kind, subject="db", text="", phrase=phrase))
            said["advice"] += [advice] if advice else []
    for language in LANGUAGES:
        for part, sayings in said.items():
            known: dict[str, str] = getattr(texts(language), part)
            assert {each.id for each in sayings} == set(known), (language, part)
            for each in sayings:
                assert set(re.findall(r"{(\w+)}", known[each.id])) <= set(each.values), (language, each)


# The reasons that are not waits: the node takes the hierarchy, is taking it, or leaves it to another node.
NO_WAITS = {
    *(Reason.ASKED, Reason.OWNER_LOST, Reason.HANDED_OVER, Reason.RELEASED, Reason.LAST_OWNER),
    *(Reason.FIRST_START, Reason.CAMPAIGNING, Reason.HELD, Reason.OWNER_RUNS_IT, Reason.OWNER_LEFT),
    *(Reason.NOT_FIT, Reason.WAITING, Reason.NOT_FIRST),
}


@pytest.mark.parametrize("reason", [each for each in Reason if each not in NO_WAITS], ids=lambda r: r.word)
def test_every_wait_reason_has_specific_verdict(reason: Reason) -> None:
    assert reason in REPORTED_BLOCKERS, "add it to takeover.WAITS, or to NO_WAITS here"
    name = reason.name.lower()
    report = waiting_status("votes", lack=name) if name in NO_MAJORITY_REASONS else waiting_status(name)
    is_explained = compute_verdict(report, report.hierarchies[0]).id != "waiting"
    # A wait for a promised vote is brief, so it needs no headline of its own.
    assert is_explained or reason is Reason.PROMISED, "give it a case in verdict._waiting"


PAGE = Path(__file__).parents[2] / "docs/how-to/troubleshooting.md"
SUPPLEMENTARY_REASONS = {
    "first-choice",
    "first-choices",
    "readiness-unknown",
    "ineligible-until",
    "standby",
    "awaits-check",
    "no-standby",
    "last-resort",
    "unwatched",
    "inconclusive",
    "stopped",
    "told",
    "answer-yes",
    "answer-no",
    "to-move",
    "shares-node",
    "only-storage",
}  # These messages only accompany another reason.


def test_failures_doc_quotes_every_status_reason() -> None:
    table = PAGE.read_text().partition("## Why did it not fail over?")[2].partition("\n## ")[0]
    rows = [line.split(" | ")[0] for line in table.splitlines() if line.startswith("| `")]
    quoted = [each for row in rows for each in re.findall(r"`([^`]+)`", row) if not each.startswith("kage")]
    said = {**texts().headline, **texts().why}
    known = {id_: re.sub(r"\\{\w+\\}", ".+", re.escape(text)) for id_, text in said.items() if id_ != "told"}
    explained = {id_ for each in quoted for id_, text in known.items() if re.fullmatch(text, each)}
    assert [each for each in quoted if not any(re.fullmatch(text, each) for text in known.values())] == []
    assert explained >= texts().why.keys() - SUPPLEMENTARY_REASONS


def test_advice_for_lost_owner_omits_keeping_it_running() -> None:
    report = CASES["its owner is lost, and nobody can take over"].report
    assert [each.id for each in compute_verdict(report, report.hierarchies[0]).advice] == [
        "look",
        "start-node",
        "copy-lost",
    ]


def test_embedded_reasons_are_translated_and_hidden_from_guests() -> None:
    phrase = message("state-unknown", why="Zq7x")
    text = texts().render(phrase)
    standby = with_standby(
        eligible=False,
        why_not=text,
        why_not_phrase=phrase,
        shortfalls=[text, "Zq7x"],
        shortfall_phrases=[phrase, None],
    )
    report = with_health(standby, Evidence())
    assert report.health is not None
    assert texts("ja").render(phrase) in verdict_sentence(report.hierarchies[0], "ja")
    assert texts("ja").render(phrase) in problem_sentence(report.health.problems[0], "ja")
    assert b"Zq7x" not in filter_report(json.encode(report))


@pytest.mark.parametrize(
    ("in_sync", "expected"), [([], "db-02"), (["db-01", "db-03"], "db-03"), (["db-01"], None)]
)
def test_last_resort_is_first_failed_standby_with_usable_replica(in_sync, expected) -> None:
    report = deepcopy(CASES["it failed on the other node"].report)
    view = structs.replace(report.hierarchies[0], in_sync=in_sync)
    report.nodes.append(structs.replace(report.nodes[1], name="db-03"))
    view.nodes["db-03"] = structs.replace(view.nodes["db-02"], priority=3)
    for resource in view.resources:
        resource.nodes["db-03"] = resource.nodes["db-02"]
    takeover = compute_verdict(report, view).why[0]
    assert takeover.id == ("last-resort" if expected else "no-standby")
    assert takeover.values.get("node") == expected
