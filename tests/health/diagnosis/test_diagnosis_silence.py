"""The diagnosis of an application whose health check gets no response."""

import asyncio

import pytest

from agent.executor.checks.probe import Probe, Symptom
from agent.health.diagnosis.findings import Findings, select_cause
from recovery_kits.contract import Check
from tests.health.diagnosis.test_diagnosis_cluster import WEB, Application, application, list_causes
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

__all__ = ["application"]

OPEN_FILES = "[emerg] epoll_create() failed (24: Too many open files)"
CHECKED = WEB + 'health-check = { port = 80, path = "/", interval = "1s", fall = 1 }\n'
ROUTINE = [
    '[error] open() "/srv/favicon.ico" failed (2: No such file or directory), client: ::1',
    "[crit] SSL_do_handshake() failed while SSL handshaking, client: ::1",
    '[emerg] unknown directive "lisen" in /etc/nginx/nginx.conf:3',
    'FATAL: password authentication failed for user "shop"',
    "WARNING: a cache is out of memory",
    "Traceback (most recent call last):",
    "KeyError: 'cart'",
    "ERROR: a request has failed",
]


@pytest.mark.parametrize("grave", [OPEN_FILES, "PANIC: the queue is stuck", None])
def test_only_grave_error_explains_inconclusive_check(grave: str | None) -> None:
    lines = [*ROUTINE, grave or ""]
    cause = select_cause(Findings(detail="", is_start=False, has_failed=False, answer="timeout", lines=lines))
    assert (cause and cause.values["line"]) == grave


@pytest.mark.parametrize("account", ["user", "group"])
def test_unknown_account_of_unit_is_named(account: str) -> None:
    line = f"shop.service: Failed to determine {account} credentials: No such process"
    cause = select_cause(Findings(detail="it has failed", is_start=True, lines=[line]))
    assert cause is not None
    assert cause.values == {"why": f"the {account} that its unit names in {account.title()}= does not exist"}


@pytest.mark.slow
def test_log_of_silent_application_is_quoted_until_it_answers(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = [Check.ok()]

    async def connect(_probe: Probe) -> Check:
        return results[-1]

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + CHECKED)
        application.line = OPEN_FILES
        results.append(Check.unknown("timed out"))
        await asyncio.sleep(10)
        application.line = ""
        await asyncio.sleep(30)
        assert list_causes(cluster, "b") == [("a", "web", "log-line", OPEN_FILES)]
        results.append(Check.ok())
        await cluster.until(lambda: not list_causes(cluster, "b"), 30)

    monkeypatch.setattr(Probe, "_connect", connect)
    simulate(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("application")
def test_reason_of_failed_start_outranks_refused_check(monkeypatch: pytest.MonkeyPatch) -> None:
    stopped = set[str]()
    restore = VirtualKit.restore

    async def connect(probe: Probe) -> Check:
        is_stopped = current_process().host.name in stopped
        return probe._fail("Connection refused", Symptom.OTHER) if is_stopped else Check.ok()

    async def refuse(kit: VirtualKit) -> None:
        if kit.parameters.id == "web" and current_process().host.name in stopped:
            await asyncio.sleep(2)  # The failed check is diagnosed first.
            raise kit.error("restore", "web.service is masked")
        await restore(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + CHECKED)
        monkeypatch.setattr(VirtualKit, "restore", refuse)
        monkeypatch.setattr(VirtualKit, "recover", refuse)
        stopped.update("ab")
        expected = [(node, "web", "observed", "web.service is masked") for node in "ab"]
        await cluster.until(lambda: len(list_causes(cluster, "a")) == 2)
        for _ in range(60):
            await asyncio.sleep(1)
            assert list_causes(cluster, "a") == expected

    monkeypatch.setattr(Probe, "_connect", connect)
    simulate(scenario)
