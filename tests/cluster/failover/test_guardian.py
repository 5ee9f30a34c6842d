"""Tests that the guardian process fences a node in time when its agent hangs, is killed or is stopped."""

import os
import signal
from pathlib import Path

import pytest

from agent.fencing.guardian import NAME
from tests.aws_server import Rule
from tests.cluster.cluster import (
    GRANT_MS,
    LONG_DEAD_AFTER,
    LONG_DEAD_AFTER_MS,
    MARGIN_MS,
    MAX_OUTAGE_S,
    TIMEOUT_S,
    Cluster,
    now_ms,
)
from tests.machines.lab import NODES
from tests.machines.leaks import HostState
from tests.support.messages import english

pytestmark = [pytest.mark.start_first, pytest.mark.cluster]
FREEZE_MS = 30_000


def test_guardian_fences_node_with_hung_agent_before_takeover(cluster: Cluster) -> None:
    cluster.start_pulse("db-01")
    mark = now_ms()
    cluster.agents["db-01"].signal(signal.SIGSTOP)
    cluster.wait_in_service("db-02")
    _assert_fenced_before_takeover(cluster, mark)


def test_agent_pause_shorter_than_lease_causes_no_failover(cluster: Cluster) -> None:
    mark, before = now_ms(), cluster.mutations()
    # One shell sends both signals, so that process startup cannot prolong the pause.
    hang = f'kill -STOP "$1"; sleep {GRANT_MS / 4_000}; kill -CONT "$1"'
    cluster.machines["db-01"].run("sh", "-c", hang, "hang", str(cluster.agents["db-01"].pid()))
    cluster.wait_for_event(mark, "db-01", "paused")
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert cluster.in_service("db-01")
    assert cluster.mutations() == before
    assert not cluster.events_since(mark, "db-02", "peer-lost", "ownership-sought")


def test_host_frozen_during_takeover_self_fences_on_resume(cluster: Cluster) -> None:
    cluster.start_pulse("db-01")
    mark = now_ms()
    cluster.machines["db-01"].freeze()
    cluster.wait_in_service("db-02")
    cluster.wait_past(mark + FREEZE_MS)
    frozen, started = cluster.last_pulse_ms("db-01"), cluster.first_restore_ms(mark, "db-02")
    assert frozen < started
    before = cluster.mutations()

    thawed = now_ms()
    cluster.machines["db-01"].thaw()
    cluster.wait_off("db-01")
    ran_ms = cluster.last_pulse_ms("db-01") - thawed
    assert ran_ms < 4 * MARGIN_MS, "the limit in docs/explanation/failures.md, plus slack for a busy host"
    assert cluster.in_service("db-02")
    assert cluster.mutations() == before
    assert cluster.routes_lead_to("db-02")


def test_killed_agent_without_restart_causes_fencing_and_failover(cluster: Cluster) -> None:
    cluster.start_pulse("db-01")
    mark = now_ms()
    cluster.agents["db-01"].crash()
    cluster.wait_in_service("db-02")
    _assert_fenced_before_takeover(cluster, mark)


@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_agent_restarted_after_kill_reuses_its_guardian(cluster: Cluster) -> None:
    mark, before, guardian = now_ms(), cluster.mutations(), _guardians(cluster, "db-01")
    assert len(guardian) == 1
    pid = cluster.agents["db-01"].pid()
    cluster.agents["db-01"].signal(signal.SIGKILL)
    cluster.wait_until(lambda: cluster.agents["db-01"].pid() != pid, TIMEOUT_S, "the agent is started again")
    cluster.wait_for_event(mark, "db-01", "adopted")
    cluster.wait_past(now_ms() + LONG_DEAD_AFTER_MS + 2 * MARGIN_MS)
    assert cluster.machines["db-01"].on
    assert _guardians(cluster, "db-01") == guardian
    assert cluster.mutations() == before
    for node in NODES:
        assert not cluster.events_since(mark, node, "ownership-sought", "ownership-lost", "unguarded")


# The agent waits two seconds for consent before it logs the warning, so its lease must last longer than that.
@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_guardian_fences_node_whose_agent_stops_without_consent(
    cluster: Cluster,
) -> None:
    cluster.cloud.set_faults(Rule(operation="dynamodb:*", fault="hang"))
    cluster.power_off("db-02")
    cluster.agents["db-01"].stop()
    cluster.wait_off("db-01")
    log = (cluster.logs / "db-01.agent.log").read_text()
    assert english("stops-unagreed") in log


def test_killed_guardian_raises_alarm_and_is_replaced(cluster: Cluster) -> None:
    mark, before, (guardian,) = now_ms(), cluster.mutations(), _guardians(cluster, "db-01")
    os.kill(guardian, signal.SIGKILL)
    alarm, relief = (
        cluster.wait_for_event(mark, "db-01", "unguarded", severity=each) for each in ("alarm", "info")
    )
    assert alarm.at_ms <= relief.at_ms
    (another,) = _guardians(cluster, "db-01")
    assert another != guardian

    cluster.start_pulse("db-01")
    mark = now_ms()
    assert cluster.mutations() == before
    cluster.agents["db-01"].signal(signal.SIGSTOP)
    cluster.wait_in_service("db-02")
    _assert_fenced_before_takeover(cluster, mark)


def test_restarted_peer_does_not_take_over_unattended_services(cluster: Cluster) -> None:
    client = cluster.start_client()
    cluster.wait_served(client)
    mark, before = now_ms(), cluster.mutations()
    cluster.agents["db-01"].stop()
    cluster.wait_for_event(mark, "db-02", "peer-left", peer="db-01")
    cluster.agents["db-02"].stop()
    cluster.agents["db-02"].start()
    cluster.wait_until(lambda: cluster.status("db-02"), TIMEOUT_S, "the agent answers")
    cluster.wait_served(client, for_s=3 * (GRANT_MS + MARGIN_MS) / 1_000)
    assert not cluster.events_since(mark, "db-02", "ownership-sought", "ownership-taken")
    assert _guardians(cluster, "db-01") == []

    cluster.agents["db-01"].start()
    cluster.wait_for_event(mark, "db-01", "adopted")
    cluster.wait_in_service("db-01")
    client.stop()
    assert client.outage_s(mark / 1_000, now_ms() / 1_000) < MAX_OUTAGE_S
    assert cluster.actions(mark) == []
    assert cluster.mutations() == before
    cluster.wait_connected()
    assert len(_guardians(cluster, "db-01")) == 1


def test_unattended_hierarchy_needs_no_new_consent_at_next_agent_stop(cluster: Cluster) -> None:
    before, agent = cluster.mutations(), cluster.agents["db-01"]
    agent.stop()
    cluster.cloud.set_faults(Rule(operation="dynamodb:*", fault="hang"))
    cluster.power_off("db-02")
    agent.start()
    cluster.wait_until(lambda: cluster.status("db-01"), TIMEOUT_S, "the agent answers")
    agent.stop()
    assert english("stops-unagreed") not in (cluster.logs / "db-01.agent.log").read_text()
    assert _guardians(cluster, "db-01") == []
    assert cluster.mutations() == before


def test_closing_lab_leaves_no_guardian_running() -> None:
    host = HostState.capture()
    with Cluster() as lab:
        lab.start()
        lab.begin_on("db-01")
        pids = [pid for node in NODES for pid in lab.machines[node].everything()]
        assert all(len(_guardians(lab, node)) == 1 for node in NODES)
        directory = lab.directory
    assert host.find_leaks(pids, directory) == []


def _guardians(cluster: Cluster, node: str) -> list[int]:
    """Return the pids of the guardian processes of `node`, in the host's PID namespace."""
    return [pid for pid in cluster.machines[node].processes() if _name(pid) == NAME]


def _name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except FileNotFoundError, ProcessLookupError:
        return ""  # The process has exited.


def _assert_fenced_before_takeover(cluster: Cluster, mark: int) -> None:
    cluster.wait_off("db-01")  # Teardown may lag; the pulse records when the node really stopped.
    ended, started = cluster.last_pulse_ms("db-01"), cluster.first_restore_ms(mark, "db-02")
    message = f"db-01 ran until {ended - mark} ms, db-02 started at {started - mark} ms"
    assert ended < started, message
