"""Tests that settings which differ on a standby page late, and neither hide nor delay a graver fault."""

import asyncio
from dataclasses import replace

import pytest

from agent.api.reports.readiness_checks import CheckId
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.executor.checks.check_runner import own_finding
from agent.readiness.comparison.differences import DifferenceFinder
from tests.health.incidents.test_incidents import run

pytestmark = pytest.mark.slow


@pytest.fixture
def differ(monkeypatch):
    """Return a function that sets the problems of the standby, and has it check them."""
    found = []

    async def compare(*_):
        return list(found)

    async def set_problems(cluster, *checks):
        texts = (message("shortfall-contents", item=f"/etc/{i}", owner="a") for i in range(len(checks)))
        found[:] = [
            ("compare", replace(own_finding(text, "copy it"), code=check))
            for text, check in zip(texts, checks, strict=True)
        ]
        await cluster["b"].kage("ready")

    monkeypatch.setattr(DifferenceFinder, "compare", compare)
    return set_problems


def test_older_settings_page_after_a_quarter_of_an_hour_and_hide_no_other_fault(pager, differ):
    async def scenario(cluster):
        await differ(cluster, CheckId.CHANGED_ON_OWNER)
        await asyncio.sleep(880)
        assert not pager.lines
        assert "app would run with older settings" in (await cluster["a"].kage("status")).stdout
        await cluster.until(lambda: pager.open == ["standby/1"], 40)
        await differ(cluster, *[CheckId.CHANGED_ON_OWNER] * 3, CheckId.NEEDED_FILE)
        await cluster.until(lambda: pager.open == ["standby/1", "standby/2"], 70)
        await differ(cluster, CheckId.CHANGED_ON_OWNER)
        await cluster.until(lambda: pager.open == ["standby/1"], 70)
        await differ(cluster)

    run(scenario)
    opening, other, _, resolution = pager.lines
    assert "app is in service, but its standby would run with older settings (b: /etc/0 differs" in opening
    assert "kage ready app" in pager.messages[0].left
    assert "its standby is not ready" in other
    assert "standby/1 resolved: The standby of app has the owner's settings again" in resolution


@pytest.mark.parametrize("is_shortfall", [True, False])
def test_status_names_held_settings_once(pager, differ, is_shortfall):
    async def scenario(cluster):
        await differ(cluster, CheckId.NOT_FOLLOWED)
        text = message("shortfall-contents", item="/etc/0" if is_shortfall else "/etc/held", owner="a")
        cluster["b"].agent.conditions.set(Kind.SETTINGS_HELD, "app", text, hierarchy="app")
        await asyncio.sleep(10)
        output = (await cluster["a"].kage("status")).stdout
        assert (output.count("/etc/0 "), output.count("/etc/held ")) == (1, 0 if is_shortfall else 1)

    run(scenario)


def test_settings_that_differ_briefly_page_nobody_and_delay_no_page_for_a_lost_standby(pager, differ):
    async def scenario(cluster):
        await differ(cluster, CheckId.CHANGED_ON_STANDBY)
        await asyncio.sleep(100)
        assert "app would run with other settings" in (await cluster["a"].kage("status")).stdout
        assert (await cluster["a"].kage("switchover", "app")).code == 1
        plan = await cluster["a"].kage("plan", "switchover", "app")
        assert (plan.code, "no standby is ready to take over app" in plan.stdout) == (1, True)
        assert not pager.lines
        cluster["b"].power_off()
        await cluster.until(lambda: pager.open, 70)

    run(scenario)
    assert ["has no standby (b stopped responding" in line for line in pager.lines] == [True]
