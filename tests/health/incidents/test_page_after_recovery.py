"""Tests that a page briefly waits for the recovery if only that can show why an application has stopped."""

import asyncio

import pytest

from agent.executor.checks.probe import Probe, Symptom
from agent.health.incidents.tracker import DIAGNOSIS_WAIT_S, RECOVERY_WAIT_S
from recovery_kits.contract import Check
from tests.health.diagnosis.test_diagnosis_cluster import (
    TYPO,
    WEB,
    application,  # noqa: F401 (a fixture)
)
from tests.health.incidents.test_client_view import answers  # noqa: F401 (a fixture)
from tests.health.incidents.test_incidents import run
from tests.support.virtual_cluster import cluster_toml, resource_toml
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

pytestmark = pytest.mark.slow

ONE_PAIR = ["outage/1 open", "outage/1 resolved"]
CONFIG = cluster_toml("abc") + WEB


@pytest.fixture
def web(request):
    return request.getfixturevalue("application")


def recover_slowly(monkeypatch, web, duration_s, line=""):
    """Let each recovery take `duration_s`, and log `line` at its end."""

    async def recover(kit, recover=VirtualKit.recover):
        await asyncio.sleep(duration_s)
        web.line = line
        await recover(kit)

    monkeypatch.setattr(VirtualKit, "recover", recover)


async def await_page(cluster, pager, timeout_s):
    await cluster.until(lambda: cluster["a"].notices("resource-failed"))
    await cluster.until(lambda: pager.messages, timeout_s)


@pytest.mark.parametrize("duration_s", [1, 5.5])
def test_one_page_names_cause_that_failed_recovery_reveals(pager, web, monkeypatch, duration_s):
    async def scenario(cluster):
        cluster["a"].broken.add("web")
        await await_page(cluster, pager, duration_s + 2.5)

    recover_slowly(monkeypatch, web, duration_s, TYPO)
    run(scenario, CONFIG, is_trusted=True)
    assert pager.states == ONE_PAIR
    assert TYPO in pager.lines[0]


def test_long_recovery_delays_page_only_briefly_and_one_voter_sends_it(pager, web, monkeypatch):
    async def scenario(cluster):
        cluster["a"].stop_resource("web")
        await await_page(cluster, pager, RECOVERY_WAIT_S + 1.5)

    recover_slowly(monkeypatch, web, 20)
    run(scenario, CONFIG)
    assert pager.states == ONE_PAIR
    assert [sent.node for sent in pager.messages] == ["a", "a"]


@pytest.mark.parametrize(("line", "duration_s"), [(TYPO, 20), ("", 0.5)])
def test_page_does_not_wait_if_cause_is_known_or_recovery_has_succeeded(
    pager, web, monkeypatch, line, duration_s
):
    async def scenario(cluster):
        web.line = line
        cluster["a"].stop_resource("web")
        await await_page(cluster, pager, DIAGNOSIS_WAIT_S)

    recover_slowly(monkeypatch, web, duration_s, line)
    run(scenario, CONFIG)
    assert pager.states == ONE_PAIR


@pytest.mark.parametrize(
    ("symptom", "expected"), [(Symptom.ERROR, "a wrong status"), (Symptom.UNAVAILABLE, "web is not running")]
)
@pytest.mark.usefixtures("web")
def test_page_quotes_error_of_restarted_application_but_not_its_normal_start(
    pager, monkeypatch, symptom, expected
):
    restarted = set()

    async def recover(kit, recover=VirtualKit.recover):
        restarted.add(current_process().host.name)
        await recover(kit)

    async def connect(probe):
        is_failing = current_process().host.name in restarted
        return probe._fail("a wrong status", symptom) if is_failing else Check.ok()

    async def scenario(cluster):
        cluster["a"].stop_resource("web")
        await await_page(cluster, pager, RECOVERY_WAIT_S + 1.5)
        restarted.clear()

    monkeypatch.setattr(VirtualKit, "recover", recover)
    monkeypatch.setattr(Probe, "_connect", connect)
    run(scenario, CONFIG + 'health-check = { port = 80, path = "/" }\n')
    assert pager.states == ONE_PAIR
    assert expected in pager.lines[0]


def test_page_names_failure_that_closely_follows_unanswered_probe(pager, web, monkeypatch, request):
    results = request.getfixturevalue("answers")

    async def scenario(cluster):
        results.append(Check.failed("refused"))
        await cluster.until(lambda: any(cluster[node].notices("client-path-failed") for node in "ab"), 60)
        await asyncio.sleep(0.5)
        cluster["a"].broken.add("web")
        await cluster.until(lambda: pager.messages, 10)
        results.append(Check.ok())

    recover_slowly(monkeypatch, web, 2, TYPO)
    run(
        scenario,
        cluster_toml() + WEB + resource_toml("app", "vip", more='depends_on = ["web"]'),
        is_trusted=True,
    )
    assert pager.states[:2] == ONE_PAIR
    assert TYPO in pager.lines[0]
