"""Tests of the record of each resource's activity, and of reading it from another node."""

import asyncio
import time
from typing import Any

import pytest

from agent.core.ids import Tag
from agent.executor.activity import MAX_LINE_LENGTH, MAX_LINES, ActivityLog
from agent.server.backend.inspection import Activity, KitSample
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

TAG = Tag("app-db")
SECRET = "Zq7-very-Secret-41"


def test_output_is_bounded_and_repeats_are_counted() -> None:
    log = ActivityLog()
    for line in [*map(str, range(1_000)), "x" * 10_000, *["\x1b[31mok"] * 500]:
        log.add_line(TAG, line)
    *_, long, repeated = lines = log.output(TAG)
    assert (len(lines), len(long.text)) == (MAX_LINES, MAX_LINE_LENGTH)
    assert (repeated.text, repeated.count) == ("\ufffd[31mok", 500)
    log.retain({Tag("other"): None})
    assert log.output(TAG) == []


def test_activity_of_remote_owner_is_reported_without_secrets() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        async def activity(*, with_output: bool = True) -> dict[str, Activity]:
            inspector = cluster["b"].services.inspector
            return await cluster["b"].call(inspector.activity(TAG, ["a", "b"], with_output=with_output))

        await cluster.start(cluster_toml("ab") + resource_toml("app", "web", more=f'note = "{SECRET}"'))
        padding = "x" * (MAX_LINE_LENGTH - 12)  # Truncating first would leave the start of the secret.
        cluster["a"].agent.log_line(TAG, f"{padding} {SECRET}")
        await asyncio.sleep(30)
        owner, standby = (await activity()).values()
        assert owner.last_check is not None
        assert owner.last_action is not None
        assert standby.last_check is not None
        assert (owner.last_check.outcome, standby.last_check.outcome) == ("ok", "not-running")
        assert time.time() - owner.last_check.time < 15
        assert (owner.last_action.action, owner.last_action.outcome) == ("restore", "ok")
        assert owner.last_action.took_ms >= 100
        assert [line.text for line in owner.output] == [f"{padding} (hidden)"]
        assert not (await activity(with_output=False))["a"].output
        reports = cluster["b"].backend.reports
        assert reports.parameters("web", "guest")["a"]["note"] == '"(hidden)"'
        assert reports.parameters("web", "administrator")["a"]["note"] == f'"{SECRET}"'

        assert (await cluster["a"].kage("maintenance", "on", "app")).code == 0
        cluster["a"].broken.add(TAG)
        await asyncio.sleep(30)
        check = (await activity())["a"].last_check
        assert check is not None
        assert (check.outcome, check.why) == ("failed", "app-db is not running")

        cluster["a"].power_off()
        lost, survivor = (await activity()).values()
        assert (bool(lost.trouble), lost.last_check, survivor.trouble) == (True, None, "")

    simulate(scenario, seed=1)


def test_samples_come_from_remote_kits_and_omit_defective_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    def details(kit: VirtualKit) -> dict[str, Any]:
        return {"pool": "shop", "requests": 7 if kit.parameters.id == TAG else "many", "members": [{}]}

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab") + resource_toml("app", "web"))
        host, tags = cluster["b"], [TAG, "web", "removed"]
        samples = await host.call(host.services.inspector.samples("a", tags))
        assert samples == {TAG: KitSample(pool="shop", requests=7)}
        cluster["a"].power_off()
        assert await host.call(host.services.inspector.samples("a", tags)) == {}

    monkeypatch.setattr(VirtualKit, "details", details)
    simulate(scenario, seed=1)
