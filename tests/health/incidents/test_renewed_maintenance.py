"""Tests of the page and the status of a hierarchy whose maintenance is renewed instead of expiring."""

import asyncio

import pytest

from tests.health.incidents.test_incidents import Pager, kage, run
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml

pytestmark = pytest.mark.slow

EVERYTHING = '\n[notify.everything]\nkind = "webhook"\nurl = "http://127.0.0.1/"\n'
LAYOUT = cluster_toml("abc") + resource_toml("app", "app-web", more='depends_on = ["app-db"]') + EVERYTHING


@pytest.mark.parametrize("stop", ["by hand", "stop app-web", "maintenance on app --stop"])
def test_renewals_page_each_destination_once(pager: Pager, stop: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "maintenance on app --for 1min")
        if stop == "by hand":
            cluster["a"].stop_resource("app-web")
        else:
            await kage(cluster, stop)
        await asyncio.sleep(30)
        pager.messages.clear()
        await asyncio.sleep(200)
        assert not any("app-web" in host.running for host in cluster.hosts.values())
        alarm, page = pager.messages
        assert (alarm.kind, alarm.severity, page.kind) == ("maintenance", "alarm", "incident")
        assert page.text.startswith("app is down (its maintenance was renewed")
        status = (await cluster["c"].kage("status")).stdout
        assert "the maintenance was renewed" in status
        assert all("kage maintenance off app" in text for text in (alarm.text, page.left, status))
        assert "Make sure that the work on app is complete" in page.left
        if stop == "stop app-web":
            await kage(cluster, "start app-web")
        await kage(cluster, "maintenance off app")

    run(scenario, LAYOUT)
    assert [sent.incident_state for sent in pager.messages if sent.incident_id] == ["open", "resolved"]


def test_repaired_hierarchy_leaves_renewed_maintenance_and_resolves_incident(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "maintenance on app --for 1min")
        cluster["a"].stop_resource("app-db")
        await cluster.until(lambda: pager.open)
        cluster["a"].start_resource("app-db")
        await asyncio.sleep(60)
        assert cluster["b"].status().hierarchies[0].maintenance is None

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


@pytest.mark.parametrize("commands", [[], ["stop app"]], ids=["healthy", "out-of-service"])
def test_expiry_that_starts_nothing_pages_nobody(pager: Pager, commands: list[str]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for command in (*commands, "maintenance on app --for 1min"):
            await kage(cluster, command)
        await asyncio.sleep(65)
        assert cluster["b"].status().hierarchies[0].maintenance is None

    run(scenario)
    assert pager.lines == []
