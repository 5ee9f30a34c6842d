"""Tests with real agents in virtual time that commands report, and do not silently lose, the
remaining votes.
"""

import asyncio

import pytest

from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate


def test_status_ready_plan_and_leave_agree_once_one_voter_is_down() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", hierarchies={"app": "ab"}))
        await asyncio.sleep(3)
        standby = cluster["b"]
        assert (await standby.kage("plan", "leave", "b")).code == 0
        assert "quorum" not in (await standby.kage("ready")).stdout
        cluster["c"].power_off()
        await asyncio.sleep(3)
        verdict = standby.status().hierarchies[0].verdict
        assert verdict is not None
        assert (verdict.tone, [why.id for why in verdict.why]) == (
            "warning",
            ["no-standby", "no-quorum-without"],
        )
        for command in (["ready"], ["plan", "leave", "b"], ["leave"]):
            result = await standby.kage(*command)
            assert result.code == 1
            assert "1 of 3 votes would remain" in " ".join((result.stdout + result.stderr).split())
        assert not standby.agent.node.state.departing
        assert (await standby.kage("leave", "--force")).code == 0
        assert standby.agent.node.state.departing

    simulate(scenario)


def test_adding_a_node_reports_fault_tolerance_and_needs_force_to_lose_quorum() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        await asyncio.sleep(5)
        host = cluster["a"]
        file = host.config_file.with_name("new.toml")
        file.write_text(cluster_toml("abc", arbiter=True, hierarchies={"app": "ab"}))
        add = ("node", "add", "c", "net1=10.0.1.3")
        for command in (
            (*add, "--dry-run"),
            ("config", "apply", str(file), "--dry-run"),
            ("plan", "config", "apply", str(file)),
            ("check", str(file)),
        ):
            result = await host.kage(*command)
            assert result.code == 0
            assert "need at least 2 running nodes instead of 1" in " ".join(result.stdout.split())
        cluster.arbiter.is_down = True
        await cluster.until(lambda: (arbiter := host.status().arbiter) and arbiter.trouble)
        result = await host.kage(*add)
        assert (result.code, "2 of 4 votes would remain" in result.stderr) == (1, True)
        forced = await host.kage(*add, "--force", "--dry-run")
        assert "add --force" not in forced.stdout + forced.stderr

    simulate(scenario)


@pytest.mark.parametrize(
    ("target", "reason"), [("app", "kage maintenance off app"), ("b", "no other node is eligible")]
)
def test_require_handover_refuses_if_a_running_hierarchy_would_stay_down(target: str, reason: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", hierarchies={"app": "ab"}))
        owner = cluster["a"]
        assert (await cluster["b"].kage("maintenance", "on", target, "--for", "2h")).code == 0
        await asyncio.sleep(3)
        result = await owner.kage("leave", "--require-handover")
        assert (result.code, reason in " ".join(result.stderr.split())) == (1, True)
        await asyncio.sleep(3)
        assert cluster.hosts_running("app-db") == ["a"]
        assert (await owner.kage("leave")).code == 0
        assert not cluster.hosts_running("app-db")

    simulate(scenario)


def test_require_handover_accepts_a_hierarchy_that_is_configured_to_stop() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("abc", hierarchies={"app": "a"})
        await cluster.start(text.replace("[hierarchy.app]", '[hierarchy.app]\non_shutdown = "stop"'))
        await asyncio.sleep(3)
        assert (await cluster["a"].kage("leave", "--require-handover")).code == 0
        assert not cluster.hosts_running("app-db")

    simulate(scenario)
