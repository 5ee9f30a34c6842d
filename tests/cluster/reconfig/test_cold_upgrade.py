"""Tests that the current agents continue on the state that the agents of each release have stored."""

import sys

import pytest

from agent.api.reports import EventView
from tests.cluster.cluster import GRANT_MS, MARGIN_MS, RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.cluster.reconfig.test_rolling_upgrade import assert_no_disruption, switch_over, versions
from tests.machines.lab import HIERARCHY, NODES
from tests.machines.reference import RUNTIME, UNVERIFIED_PATHS, environment
from tests.machines.settings import Settings
from tests.released.checkout import RELEASED, release_environment
from tests.support.suites import newest_in_ci

pytestmark = pytest.mark.cluster

# Agents before 0.3.0 read only the original keys and their spellings, and the example uses later ones.
ORIGINAL_SPELLINGS: Settings = {
    UNVERIFIED_PATHS: None,
    f"{RESOURCE}.cyde_5_0.timeouts": None,
    f"{RESOURCE}.cyde_5_0.limits": {
        "restore": "60s",
        "remove": "30s",
        "quick_check": "10s",
        "recover": "60s",
    },
}


def move_with_release(cluster: Cluster, release: str, to: str) -> None:
    """Bring the hierarchy into service on a node with the release's own command."""
    cluster.wait_settled(next(filter(cluster.in_service, NODES)))
    if not cluster.in_service(to):
        kage = (sys.executable, "-P", "-m", "agent.cli.main", "--socket", f"{RUNTIME}/agent.sock")
        variables = environment(to) | release_environment(release)
        cluster.machines[to].run(*kage, "in-service", HIERARCHY, "--node", to, env=variables)
        cluster.wait_in_service(to)
        cluster.wait_settled(to)


def summarize(events: list[EventView]) -> list[tuple[int, int, str, str]]:
    """Return the fields that identify each event. A later release may word its text differently."""
    return [(event.id, event.at_ms, event.kind, event.severity) for event in events]


@pytest.mark.parametrize("dark", [ORIGINAL_SPELLINGS], indirect=True, ids=["original-spellings"])
@pytest.mark.parametrize("release", newest_in_ci(RELEASED))
def test_cold_upgrade_keeps_service_owner_term_and_events(dark: Cluster, release: str) -> None:
    for node in NODES:
        dark.install(node, release)
    dark.start()
    dark.wait_until(lambda: any(map(dark.in_service, NODES)), 3 * TIMEOUT_S, "the hierarchy is in service")
    # Agents that have lost their state would prefer db-01, and begin with the first term.
    for node in NODES:
        move_with_release(dark, release, node)
    assert set(versions(dark).values()) == {f"0+{release}"}
    assert dark.status("db-02").arbiter is not None
    term = dark.hierarchy("db-02").term
    events = {node: summarize(dark.events(node)) for node in NODES}
    assert term > 1
    assert all(events.values())

    with assert_no_disruption(dark):
        for node in ("db-02", "db-01"):  # An owner before 0.3.0 needs its voters until it has stopped.
            dark.install(node, None)
        dark.wait_past(now_ms() + 2 * (GRANT_MS + MARGIN_MS))  # Every lease expires.
        for node in NODES:
            dark.agents[node].start()
        dark.wait_in_service("db-02")
        dark.wait_settled("db-02")

    assert f"0+{release}" not in versions(dark).values()
    for node in NODES:
        assert (dark.hierarchy(node).owner, dark.hierarchy(node).term) == ("db-02", term)
        assert summarize(dark.events(node))[: len(events[node])] == events[node]
        assert dark.events(node, "peer-unsupported") == []
    switch_over(dark, "db-01", requested_on="db-02")
    dark.wait_until(lambda: dark.routes_lead_to("db-01"), TIMEOUT_S, "the routes lead to db-01")
    assert dark.hierarchy("db-01").term > term
