"""Tests that a page names the cause and the action that the status shows, in few words."""

import asyncio

import pytest

from agent.core.text.phrases import message
from agent.health.diagnosis.investigation import Investigator
from agent.health.incidents import sentences
from agent.health.incidents.tracker import DIAGNOSIS_WAIT_S
from agent.i18n import in_english, texts
from tests.health.diagnosis.test_diagnosis_cluster import (
    DATA,
    NO_SPACE,
    TYPO,
    WEB,
    application,  # noqa: F401 (a fixture)
    fail_over,
)
from tests.health.incidents.test_incidents import FAILOVER, PAGER, run
from tests.support.virtual_cluster import cluster_toml, simulate

pytestmark = pytest.mark.slow

FULL = f"the filesystem {DATA} is full on a"


@pytest.fixture
def web(request):
    return request.getfixturevalue("application")


def delay_diagnosis(monkeypatch, delay_s):
    async def complete_late(*arguments, complete=Investigator.complete):
        await complete(*arguments)
        await asyncio.sleep(delay_s)

    monkeypatch.setattr(Investigator, "complete", complete_late)


def test_page_has_the_cause_and_the_action_and_its_resolution_still_says_why(pager, web):
    web.line = NO_SPACE
    web.free_mib = 0
    run(fail_over, cluster_toml("abc") + WEB)
    assert pager.lines == [
        f"outage/1 open: app is down ({FULL})",
        f"outage/1 resolved: app failed over from a to b after N s (at the time, {FULL})",
    ]
    first, action, *_ = pager.messages[0].body.splitlines()
    assert first == pager.messages[0].text
    assert action.startswith(
        f"Read the details with `kage events` on a. Delete unneeded files from {DATA} on a"
    )
    assert action.endswith("kage recover web")


def test_page_is_in_the_language_of_its_destination(pager, web):
    async def scenario(cluster):
        await cluster.start(cluster_toml() + WEB + PAGER + 'language = "ja"\n')
        await fail_over(cluster)

    web.free_mib = 0
    web.line = NO_SPACE
    simulate(scenario)
    assert texts("ja").cause["disk-full"].format(path=DATA) in pager.messages[0].text
    assert "削除" in pager.messages[0].left
    assert FULL in pager.messages[0].subject


def test_page_about_a_dead_node_ignores_its_full_disk(pager, web):
    async def scenario(cluster):
        cluster["a"].power_off()

    web.free_mib = 0
    run(scenario, cluster_toml("abc") + WEB)
    assert pager.lines[:2] == FAILOVER
    assert not any(DATA in sent.body for sent in pager.messages)
    assert pager.messages[0].left.startswith("Check a.")


def test_page_says_why_although_the_restart_has_ended_before_the_diagnosis(pager, web, monkeypatch):
    async def scenario(cluster):
        cluster["a"].stop_resource("web")

    web.line = TYPO
    delay_diagnosis(monkeypatch, 1.2)
    run(scenario, cluster_toml() + WEB, is_trusted=True)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert all(TYPO in line for line in pager.lines)
    assert "kage recover" not in pager.messages[0].left


def test_late_diagnosis_does_not_hold_the_page_back_and_reaches_the_resolution(pager, web, monkeypatch):
    async def scenario(cluster):
        cluster["a"].broken.add("web")
        await cluster.until(lambda: cluster["a"].notices("resource-failed"))
        await cluster.until(lambda: pager.messages, DIAGNOSIS_WAIT_S + 1.5)

    web.line = TYPO
    delay_diagnosis(monkeypatch, 4)
    run(scenario, cluster_toml("abc") + WEB, is_trusted=True)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert [TYPO in line for line in pager.lines] == [False, True]


def test_page_with_a_long_quotation_is_cut_at_its_end(pager, web):
    web.line = "fatal: the role is not allowed" + " to do so" * 40
    run(fail_over, cluster_toml() + WEB, is_trusted=True)
    assert "fatal: the role is not allowed to do so" in pager.lines[0]
    assert pager.lines[0].endswith("…)")
    assert max(len(sent.body.replace(sent.output or "", "").split()) for sent in pager.messages) <= 50


def test_page_omits_the_line_of_the_log_by_default(pager, web):
    web.line = TYPO
    run(fail_over, cluster_toml("abc") + WEB)
    assert pager.lines[0] == "outage/1 open: app is down (virtual (web) failed on a: web is not running)"
    assert not any("lisen" in sent.json().decode() + sent.subject for sent in pager.messages)


@pytest.mark.parametrize(("advice_words", "has_advice"), [(10, True), (30, False)])
def test_long_action_yields_to_the_cause(advice_words, has_advice):
    cause = sentences.translate(lambda language: f"{language} " * 60)
    advice = sentences.translate(lambda _: "act " * advice_words)
    page = sentences.compose_page(lambda why: message("incident-down", name="app", why=why), cause, advice)
    assert ("advice" in page) is has_advice
    assert 25 <= len(in_english(page).split()) <= sentences.MAX_WORDS - 7


def test_older_voter_can_repeat_and_resolve_a_page_with_a_cause(pager, web, released_voter):
    async def scenario(cluster):
        pager.cut_off.add("a")
        cluster["a"].broken.add("web")
        await cluster.until(lambda: pager.messages, 200)

    web.free_mib = 0
    said = released_voter("b")
    run(scenario, cluster_toml() + WEB)
    assert said
    assert not any("{" in text for text in said)
