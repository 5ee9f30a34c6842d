"""Tests a current agent beside a running agent of 0.6.0, as an installation with pip can leave them."""

import pytest

from tests.cluster.cluster import Cluster
from tests.cluster.reconfig.test_rolling_upgrade import assert_no_disruption, install, versions
from tests.machines.lab import HIERARCHY, NODES
from tests.machines.settings import overlay

pytestmark = pytest.mark.cluster

RELEASE = "439d0f86"
HEARTBEATS = 100  # These last for several leases.


@pytest.mark.parametrize(("current", "old"), [NODES, NODES[::-1]], ids=["as-owner", "as-standby"])
def test_agent_beside_unsupported_peer_keeps_service_and_failover_but_refuses_changes(
    dark: Cluster, current: str, old: str
) -> None:
    for node in NODES:
        dark.install(node, RELEASE)
    dark.start()
    dark.begin_on("db-01")
    dark.wait_settled("db-01")
    text = dark.api(old).config().text
    changed = overlay(text, {f"hierarchy.{HIERARCHY}.failure_timeout": "21min"})

    with assert_no_disruption(dark):
        install(dark, None, current)
        assert versions(dark)[old] == f"0+{RELEASE}" != versions(dark)[current]
        pids = [dark.agents[node].pid() for node in NODES]
        for node in (current, old):
            response = dark.api(node).apply_config(changed, dry_run=False)
            assert not response.accepted
            assert f"{old} runs a release that is too old" in response.text
        dark.wait_heartbeats(current, HEARTBEATS)
        dark.wait_settled("db-01")

    assert [dark.agents[node].pid() for node in NODES] == pids
    assert {dark.api(node).config().text for node in NODES} == {text}
    alarms = dark.events(current, "peer-unsupported")
    assert [(alarm.peer, alarm.severity) for alarm in alarms] == [(old, "alarm")]

    dark.power_off("db-01")
    dark.wait_in_service("db-02")
    assert dark.routes_lead_to("db-02")
    dark.wait_served(dark.start_client())
