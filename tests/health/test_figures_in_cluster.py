"""Tests of the headlines and figures that the agents of a virtual cluster report after a fault."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from recovery_kits.contract import Check
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

PAIR = cluster_toml("ab") + 'check_interval = "1s"\n'
OTHER = '[hierarchy.shop]\nnodes = ["a", "b"]\n'


async def list_spans(cluster: VirtualCluster, name: str = "app") -> list[dict[str, Any]]:
    report = json.loads((await cluster["b"].kage("report", "--json")).stdout)
    return next(view["spans"] for view in report["hierarchies"] if view["hierarchy"] == name)


@pytest.mark.parametrize("name", ["b", "app"])
def test_status_leads_with_the_maintenance_that_prevents_a_takeover(name: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(PAIR)
        assert (await cluster["b"].kage("maintenance", "on", name)).code == 0
        cluster["a"].power_off()
        await asyncio.sleep(10)
        text = " ".join((await cluster["b"].kage("status")).stdout.split())
        cause = text.index(f"no node takes over while {name} is in maintenance")
        assert cause < text.index(f"kage maintenance off {name}") < text.index("app-db")
        await cluster["b"].kage("maintenance", "off", name)
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])

    simulate(scenario)


def test_restart_of_one_resource_is_planned_downtime() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(PAIR + resource_toml("app", "web", start="12s", more='depends_on = ["app-db"]'))
        await asyncio.sleep(2)
        assert (await cluster["b"].kage("restart", "web")).code == 0
        span = (await list_spans(cluster))[-1]
        assert (span["kind"], round(span["length_s"])) == ("planned", 12)

    simulate(scenario)


def test_lost_owner_last_served_at_its_last_heartbeat() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(PAIR)
        await asyncio.sleep(40)
        cut_time = cluster["b"].status().time
        cluster["a"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        report = json.loads((await cluster["b"].kage("status", "--json")).stdout)
        served_time = report["hierarchies"][0]["nodes"]["a"]["service"]["served_time"]
        assert served_time == pytest.approx(cut_time, abs=1, rel=0)

    simulate(scenario)


def test_frozen_process_is_not_healthy_after_a_recovery_reports_success(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def hang(_kit: VirtualKit) -> Check:
        await asyncio.sleep(8)
        return Check.failed("no response")

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(PAIR)
        monkeypatch.setattr(VirtualKit, "quick_check", hang)
        await cluster.until(lambda: cluster["a"].notices("resource-recovered"))
        await asyncio.sleep(3)
        assert "The check of app-db has not passed" in " ".join(
            (await cluster["b"].kage("status")).stdout.split()
        )

    simulate(scenario)


def test_hierarchy_with_a_deleted_name_inherits_no_outage_and_names_the_stop() -> None:
    async def apply(cluster: VirtualCluster, text: str) -> str:
        await asyncio.to_thread(Path("new.toml").write_text, text)
        result = await cluster["b"].kage("config", "apply", "new.toml")
        assert result.code == 0, result
        return " ".join((result.stdout + result.stderr).split())

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(PAIR + OTHER + resource_toml("shop", "till"))
        assert (await cluster["b"].kage("stop", "shop")).code == 0
        await apply(cluster, PAIR)
        await asyncio.sleep(5)
        text = PAIR + OTHER + resource_toml("shop", "cart")
        assert "kage start shop --hierarchy" in await apply(cluster, text)
        assert "kage start" not in await apply(cluster, f'{text}check_interval = "7s"\n')
        await asyncio.sleep(3)
        assert not cluster.hosts_running("cart")
        assert [span["kind"] for span in await list_spans(cluster, "shop")][-2:] == ["planned", "unknown"]
        assert (await cluster["b"].kage("start", "shop", "--hierarchy")).code == 0

    simulate(scenario)
