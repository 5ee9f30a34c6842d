"""Tests the preconditions for taking over from a lost owner: fencing, confirmation and the isolation
check.
"""

import shutil
from pathlib import Path

import pytest

from tests.cluster.cluster import GRANT_MS, MARGIN_MS, TIMEOUT_S, Cluster, now_ms
from tests.machines import cloud
from tests.machines.lab import HIERARCHY, NODES, WITHOUT_QUORUM
from tests.machines.settings import Settings
from tests.support.messages import fields, find

pytestmark = [pytest.mark.start_first, pytest.mark.cluster]

FENCE_AGENT = "/mnt/disk/etc/fence.sh"
FENCING: Settings = {
    "fencing.level.switch.priority": 1,
    "fencing.level.switch.kind": "agent",
    "fencing.level.switch.agent": FENCE_AGENT,
    "fencing.level.switch.timeout": "60s",
    **{f"fencing.level.switch.node.{node}.options": [f"plug={node}"] for node in NODES},
}
CONFIRM: Settings = {
    f"hierarchy.{HIERARCHY}.confirm_failover.timeout": "10min",
    f"hierarchy.{HIERARCHY}.confirm_failover.default": "no",
}
SHORT_CONFIRM_TIMEOUT: Settings = {**CONFIRM, f"hierarchy.{HIERARCHY}.confirm_failover.timeout": "2s"}
ISOLATION_TARGETS = [f"{cloud.ADDRESS}:{cloud.PORT}"]


class FakePowerSwitch:
    """A fake power switch that the fence agent of one node calls, and whose behaviour the test controls."""

    def __init__(self, cluster: Cluster, fencing_node: str) -> None:
        self._cluster, self._directory = cluster, cluster.disk(fencing_node) / "fence"
        self._directory.mkdir()
        for node in NODES:
            shutil.copy(Path(__file__).parents[1] / "fence.sh", cluster.disk(node) / "etc")

    def off_requested(self) -> bool:
        """Return whether the fence agent has requested a power-off."""
        return (self._directory / "asked").exists()

    def start_failing(self) -> None:
        """Make all further power-off requests fail."""
        (self._directory / "broken").touch()

    def turn_off(self, node: str) -> None:
        """Power `node` off, and make the fence agent report it as off."""
        self._cluster.power_off(node)
        (self._directory / f"{node}.off").touch()


@pytest.mark.parametrize("cluster", [{**WITHOUT_QUORUM, **FENCING}], indirect=True)
def test_without_quorum_lost_owner_is_fenced_before_takeover(cluster: Cluster) -> None:
    switch, before = FakePowerSwitch(cluster, "db-02"), cluster.mutations()
    mark = now_ms()
    cluster.network.cut("db-01")
    cluster.wait_until(switch.off_requested, TIMEOUT_S, "db-02 asks for db-01 to be switched off")
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert cluster.mutations() == before, "the switch says that db-01 is on"
    assert cluster.in_service("db-01")

    cluster.start_pulse("db-01")
    switch.turn_off("db-01")
    cluster.wait_in_service("db-02")
    evidence = cluster.wait_for_event(mark, "db-02", "peer-fenced", peer="db-01")
    assert "the power is off" in evidence.text
    ended, started = cluster.last_pulse_ms("db-01"), cluster.first_restore_ms(mark, "db-02")
    assert ended < evidence.at_ms <= started


@pytest.mark.parametrize("cluster", [{**WITHOUT_QUORUM, **FENCING}], indirect=True)
def test_failed_fencing_blocks_takeover_until_operator_confirms_owner_off(cluster: Cluster) -> None:
    switch, before = FakePowerSwitch(cluster, "db-02"), cluster.mutations()
    switch.start_failing()
    mark = now_ms()
    cluster.power_off("db-01")
    alarm = cluster.wait_for_event(mark, "db-02", "fencing-failed", peer="db-01", within_s=2 * TIMEOUT_S)
    assert alarm.severity == "alarm"
    assert "the switch can't be reached" in alarm.text
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert cluster.mutations() == before
    assert not cluster.events_since(mark, "db-02", "ownership-taken")

    cluster.kage("db-02", "in-service", HIERARCHY, "--owner-is-off", "db-01")
    assert cluster.in_service("db-02")


@pytest.mark.parametrize("cluster", [FENCING], indirect=True)
def test_with_quorum_takeover_does_not_wait_for_optional_fencing(cluster: Cluster) -> None:
    switch, mark = FakePowerSwitch(cluster, "db-02"), now_ms()
    cluster.network.cut("db-01")
    cluster.wait_in_service("db-02")
    cluster.wait_until(switch.off_requested, TIMEOUT_S, "db-01 is to be switched off all the same")
    assert not cluster.events_since(mark, "db-02", "peer-fenced")


@pytest.mark.parametrize("cluster", [{**FENCING, "fencing.required": True}], indirect=True)
def test_with_quorum_new_owner_waits_for_required_fencing(cluster: Cluster) -> None:
    switch, before, mark = FakePowerSwitch(cluster, "db-02"), cluster.mutations(), now_ms()
    cluster.power_off("db-01")
    cluster.wait_until(switch.off_requested, TIMEOUT_S, "db-01 is to be switched off")
    assert cluster.events_since(mark, "db-02", "ownership-taken"), "who can't win fences nobody"
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert cluster.mutations() == before

    switch.turn_off("db-01")
    cluster.wait_in_service("db-02")


@pytest.mark.parametrize("cluster", [CONFIRM], indirect=True)
def test_confirm_failover_blocks_takeover_until_operator_confirms(cluster: Cluster) -> None:
    before, mark = cluster.mutations(), now_ms()
    cluster.power_off("db-01")
    question = cluster.wait_for_event(mark, "db-02", "confirmation")
    assert question.severity == "alarm"
    assert fields(question, "question")["hierarchy"] == HIERARCHY
    cluster.wait_past(mark + 3 * (GRANT_MS + MARGIN_MS))
    assert cluster.mutations() == before

    cluster.kage("db-02", "confirm", HIERARCHY, "yes")
    cluster.wait_in_service("db-02")


@pytest.mark.parametrize("cluster", [SHORT_CONFIRM_TIMEOUT], indirect=True)
def test_confirmation_timeout_applies_default_response(cluster: Cluster) -> None:
    before, mark = cluster.mutations(), now_ms()
    cluster.power_off("db-01")
    cluster.wait_until(
        lambda: [
            each
            for each in cluster.events_since(mark, "db-02", "confirmation")
            if find(each, "nobody-answered") is not None
        ],
        TIMEOUT_S,
        "nobody answered in time",
    )
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert cluster.mutations() == before
    assert not cluster.events_since(mark, "db-02", "ownership-sought")


@pytest.mark.parametrize(
    "cluster", [{**WITHOUT_QUORUM, "cluster.isolation_check": ISOLATION_TARGETS}], indirect=True
)
def test_node_that_fails_isolation_check_does_not_take_over(cluster: Cluster) -> None:
    before, mark = cluster.mutations(), now_ms()
    cluster.network.cut("db-02")
    alarm = cluster.wait_for_event(mark, "db-02", "isolated")
    assert alarm.severity == "alarm"
    cluster.wait_past(now_ms() + 2 * GRANT_MS)
    assert not cluster.events_since(mark, "db-02", "ownership-sought")
    assert cluster.mutations() == before

    cluster.network.heal()
    cluster.wait_connected()
    assert cluster.in_service("db-01")


@pytest.mark.parametrize(
    "cluster", [{**WITHOUT_QUORUM, "cluster.isolation_check": ISOLATION_TARGETS}], indirect=True
)
def test_node_that_passes_isolation_check_takes_over_from_lost_owner(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    assert not [each for each in cluster.events_since(mark, "db-02", "isolated") if each.severity == "alarm"]
