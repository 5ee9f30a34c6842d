"""Tests the rules of `make test-apps ARGS=--on-call`, and the patterns of its catalogue."""

from dataclasses import replace

import pytest

from tests.apps.on_call.faults import FAULTS
from tests.apps.on_call.harmless import HARMLESS_EVENTS
from tests.apps.on_call.judge import Advice, Cure, Texts, find_advice, judge, names_cause
from tests.apps.on_call.runner import format_results

LINE = "app is down: /mnt/app is full"
GOOD = Texts(f"{LINE}\nHealth: down", LINE, LINE, LINE)
PATTERNS = (r"\bfull\b", "/mnt/app")
ROUTINE = "`kage doctor` has advice on the configuration."


@pytest.mark.parametrize(
    ("texts", "cure", "misses"),
    [
        (GOOD, "cured", []),
        (GOOD, "no command", []),
        (GOOD, "failed", ["the command fails"]),
        (GOOD, "not served", ["the service does not recover"]),
        (replace(GOOD, status=f"app is down\n{LINE}"), "cured", ["the status lacks the cause"]),
        (replace(GOOD, page="a disk is full"), "cured", ["the page lacks the cause"]),
        (replace(GOOD, page=""), "cured", ["no page"]),
        (replace(GOOD, headline="app is down"), "cured", ["the console lacks the cause"]),
        (replace(GOOD, headline="/mnt/app is\u00a0FULL"), "cured", []),
        (replace(GOOD, status=LINE + " word" * 194), "cured", []),
        (replace(GOOD, status=LINE + " word" * 195), "cured", ["the status is too long"]),
        (replace(GOOD, page=LINE + " word" * 44 + " https://example.test/a docs/a.md#b"), "cured", []),
        (replace(GOOD, page=LINE + " word" * 45), "cured", ["the page is too long"]),
        (replace(GOOD, page=f"{LINE} <Response><Errors>"), "cured", ["XML or JSON"]),
        (replace(GOOD, status=f'{LINE}\n{{"__type": "Denied"}}'), "cured", ["XML or JSON"]),
        (replace(GOOD, status=f'{LINE}\nFile "shop.py", line 9, in <module>'), "cured", []),
    ],
)
def test_judge_reports_exactly_the_broken_rules(texts: Texts, cure: Cure, misses: list[str]) -> None:
    assert judge(texts, PATTERNS, cure, is_verifiable=True).misses == misses


@pytest.mark.parametrize(
    ("texts", "misses"),
    [
        (replace(GOOD, status="app is down\n" * 23 + LINE), []),
        (replace(GOOD, status="app is down\n" * 24 + LINE), ["the status lacks the cause"]),
        (replace(GOOD, status="x" * 80 * 24 + f"\n{LINE}"), ["the status lacks the cause"]),
        (replace(GOOD, headline="app is down", evidence=LINE), []),
        (replace(GOOD, page="app is down"), []),
        (replace(GOOD, page=""), ["no page"]),
        (replace(GOOD, trusted_page="app is down"), ["the page lacks the cause"]),
        (replace(GOOD, trusted_page="app is down", action=LINE), []),
    ],
)
def test_logged_cause_must_be_on_first_screen_and_in_trusted_page(texts: Texts, misses: list[str]) -> None:
    assert judge(texts, PATTERNS, "cured").misses == misses


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        ("Health: down", None),
        (ROUTINE, None),
        ("  > ERROR: it is locked, so run: systemctl stop db", None),
        ("  Fix it, then retry: kage recover db", Advice("kage recover db")),
        ("  sudo kage recover db", Advice("kage recover db")),
        ("  db-02$ systemctl start kagemusha", Advice("systemctl start kagemusha", "db-02")),
        (f"{ROUTINE}\nRun `kage aws setup` again.", Advice("kage aws setup")),
        ("for details, run `journalctl -u db`\nTo retry, run: kage recover db", Advice("kage recover db")),
    ],
)
def test_find_advice_returns_the_command_for_the_fault(lines: str, advice: Advice | None) -> None:
    assert find_advice(f"app is down: `kage restart` failed\n{lines}", f"app is well\n{ROUTINE}") == advice


@pytest.mark.parametrize(
    "symptom",
    [
        "app is in service on db-01; db-02 can take over",
        "app is in service on db-01, but has no standby",
        "app is down (redis-server-service failed on db-01: the health check of 127.0.0.1:6379 failed)",
        "app is failing on db-02: nginx-service has failed on every node, so a failover would not help",
        "the check of app-route is inconclusive; restore the connection to AWS",
    ],
)
def test_no_fault_is_named_by_a_mere_symptom(symptom: str) -> None:
    assert [name for name, fault in FAULTS.items() if names_cause(symptom, fault.patterns)] == []


def test_only_commands_that_change_nothing_are_inspections() -> None:
    commands = ("journalctl -u db", "kage ready app", "kage ready app --copy", "kage recover db")
    assert [Advice(command).is_inspection for command in commands] == [True, True, False, False]


def test_faults_and_harmless_events_have_distinct_names() -> None:
    assert not FAULTS.keys() & HARMLESS_EVENTS.keys()


def test_results_count_the_judged_trials_and_list_the_others() -> None:
    verdicts = {
        "first": judge(GOOD, PATTERNS, "cured"),
        "second": judge(replace(GOOD, page=""), PATTERNS, "failed"),
    }
    lines = format_results([*verdicts, "third"], verdicts, ["reload"], {"reload": [LINE]}).splitlines()
    assert "Causes named, of 2: status 2, page 1, console 2" in lines
    assert "Commands: 1 cured, 1 failed, 0 only inspect; 0 faults without one" in lines
    assert "False pages: 1 in 1 harmless events" in lines
    assert lines[-1] == "Not judged, because a step failed: third"


def test_cause_that_is_known_after_the_page_still_needs_a_page() -> None:
    early = replace(GOOD, page="app is down", trusted_page="app is down")
    assert judge(early, PATTERNS, "cured", is_known_after_page=True).misses == []
    assert judge(replace(early, page=""), PATTERNS, "cured", is_known_after_page=True).misses == ["no page"]
