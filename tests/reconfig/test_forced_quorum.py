"""Tests `kage quorum force` and the return of removed hosts, with real agents in virtual time."""

import asyncio
import re
from unittest.mock import Mock

import pytest

from agent.cli.common.arguments import read_options
from agent.cli.parser import parse_arguments
from agent.core.effects import Severity
from agent.i18n import in_english
from agent.provision.exchange import join
from agent.provision.exchange.bundle import create_bundle
from tests.support.virtual_cluster import ARBITER, VirtualCluster, cluster_toml, simulate

GRACE = 'startup_grace = "5s"'


async def lose(cluster: VirtualCluster, nodes: str) -> None:
    for node in nodes:
        cluster[node].power_off()
    await asyncio.sleep(4)


async def force(cluster: VirtualCluster, node: str, lost: str) -> str:
    """Force quorum on `node`, wait until the survivors are in service, and return the command's output."""
    result = await cluster[node].kage("quorum", "force", "--nodes-are-off", ",".join(lost), "--yes")
    assert result.code == 0, result
    await wait_for_members(cluster)
    return result.stderr + result.stdout


async def wait_for_members(cluster: VirtualCluster) -> None:
    """Wait until the hosts that are on are exactly the voting members, and the service runs."""
    hosts = [host for host in cluster.hosts.values() if host.is_on]
    await cluster.until(
        lambda: all(
            host.is_up
            and set(host.agent.config.cluster.nodes) == {member.name for member in hosts}
            and host.agent.node.state.quorum.learning is None
            for host in hosts
        ),
        what="every member to vote",
    )
    await cluster.settle()


async def add_node(cluster: VirtualCluster, node: str, *options: str) -> None:
    """Add `node` with `kage node add` on b, and install the configuration there as `kage join` does."""
    address = f"net1=10.0.1.{'abcde'.index(node) + 1}"
    result = await cluster["b"].kage("node", "add", node, address, *options)
    assert result.code == 0, result
    await cluster.until(lambda: cluster["b"].is_up and node in cluster["b"].agent.config.cluster.nodes)
    await asyncio.sleep(10)
    host, archive = cluster[node], create_bundle(cluster["b"].agent.config, cluster["b"].state_dir)
    words = [
        "join",
        f"--config={host.config_file}",
        f"--state-dir={host.state_dir}",
        f"--node={node}",
        "--yes",
    ]
    transfer = read_options(join.TransferOptions, parse_arguments(words), timeout_ms=0)
    assert join._install_bundle(join.Inviter(Mock(), Mock(), host.name, archive), transfer).accepted
    cluster[node].boot()
    await wait_for_members(cluster)
    await asyncio.sleep(10)


def advised_commands(cluster: VirtualCluster, node: str) -> list[str]:
    verdict = cluster[node].status().hierarchies[0].verdict
    assert verdict is not None
    return [advice.command for advice in verdict.advice if advice.command]


def test_sole_survivor_serves_across_a_reboot_and_grows_without_an_outage() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", settings=GRACE))
        await lose(cluster, "ac")
        assert "kage quorum force --nodes-are-off a,c" in advised_commands(cluster, "b")
        printed = " ".join((await cluster["b"].kage("status")).stdout.split())
        assert printed.index("Check a and c.") < printed.index("If the unreachable")
        for command in (("node", "remove", "c"), ("in-service", "app", "--timeout", "2s")):
            refused = await cluster["b"].kage(*command)
            assert "kage quorum force --nodes-are-off a,c" in refused.stdout + refused.stderr, command
            assert not re.search(r"\w If the unreachable", refused.stderr)

        assert "split-brain" in await force(cluster, "b", "ac")
        (logged,) = cluster["b"].notices("quorum-forced")
        assert logged.notice.severity is Severity.ALARM
        assert "without a, c" in logged.notice.text
        assert any("only one vote" in warning for warning in cluster["b"].status().warnings)
        again = await cluster["b"].kage("quorum", "force", "--nodes-are-off", "a,c")
        assert (again.code, "already been removed" in again.stderr) == (1, True)

        await cluster["b"].reboot()
        await cluster.settle()
        since_s = cluster.now_s
        await add_node(cluster, "d", "--force")
        await add_node(cluster, "a")  # The old host joins again with its old disk.
        assert not cluster.happened("stopped", "fenced", since_s=since_s)
        assert not any("Quorum was forced" in warning for warning in cluster["b"].status().warnings)
        assert (await cluster["b"].kage("extend", "app", "d")).code == 0
        await asyncio.sleep(5)
        cluster["b"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["d"])

    simulate(scenario)


@pytest.mark.parametrize("removal", ["forced", "while off", "notified"])
def test_removed_host_joins_again_with_its_old_state_and_takes_over(removal: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        if removal == "forced":  # The host still believes that it owns a hierarchy that is deleted.
            await cluster.start(cluster_toml("abc", settings=GRACE, hierarchies={"app": "cab", "solo": "c"}))
            await lose(cluster, "ac")
            await force(cluster, "b", "ac")
            await add_node(cluster, "c", "--force")
            await add_node(cluster, "a")
        else:
            await cluster.start(cluster_toml("abcd", settings=GRACE, hierarchies={"app": "bc"}))
            await lose(cluster, "c")
            result = await cluster["b"].kage("node", "remove", "c")
            assert result.code == 0, result
            await asyncio.sleep(20)
            if removal == "notified":
                cluster["c"].boot()
                await cluster.until(lambda: cluster["c"].is_up and cluster["c"].status().removed_by)
                await cluster["c"].shut_down()
            await add_node(cluster, "c")
        assert not cluster["c"].status().removed_by
        assert cluster["c"].agent.config.text == cluster["b"].agent.config.text
        result = await cluster["b"].kage("extend", "app", "c")
        assert result.code == 0, result
        await asyncio.sleep(5)
        cluster["b"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["c"])

    simulate(scenario)


def test_node_that_never_joins_is_removed_again_without_an_outage() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", settings=GRACE))
        await lose(cluster, "ac")
        await force(cluster, "b", "ac")
        since_s = cluster.now_s
        assert (await cluster["b"].kage("node", "add", "d", "net1=10.0.1.4", "--force")).code == 0
        await asyncio.sleep(10)
        check = await cluster["b"].kage("status", "--check")
        assert (check.code, "app is unmonitored on b until quorum is back" in check.stdout) == (3, True)
        await force(cluster, "b", "d")
        await asyncio.sleep(5)
        assert not cluster.happened("stopped", "fenced", since_s=since_s)
        assert not cluster["b"].status().hierarchies[0].unattended

    simulate(scenario)


def test_rebooted_owner_continues_without_its_peer_and_the_arbiter() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab", settings=GRACE, hierarchies={"app": "ba", "solo": "a"}))
        cluster["a"].power_off()
        cluster["b"].reboot_after_fence_s = 1
        cluster.network.cut("b", ARBITER)
        await cluster.until(lambda: cluster.happened("fenced"))
        await asyncio.sleep(10)
        output = await force(cluster, "b", "a")
        assert "The arbiter is removed" in output
        assert "deleted from the configuration: solo" in output
        assert cluster["b"].status().arbiter is None
        assert cluster.hosts_running("app-db") == ["b"]

    simulate(scenario)


def test_two_survivors_of_five_both_switch() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abcde", settings=GRACE))
        await lose(cluster, "ace")
        await force(cluster, "d", "ace")
        assert all(cluster[node].notices("quorum-forced") for node in "bd")
        assert any("only two votes" in warning for warning in cluster["b"].status().warnings)

    simulate(scenario)


def test_agent_that_is_killed_before_its_restart_completes_the_change() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", settings=GRACE))
        await lose(cluster, "ac")
        service = cluster["b"].services.forced_quorum
        lost = [cluster[node].name for node in "ac"]
        assert (await cluster["b"].call(service.force(lost, dry_run=False, user="m.sato"))).accepted
        assert "requested by m.sato" in in_english(cluster["b"].notices("quorum-forced")[0].notice.text)
        cluster["b"].kill_agent()
        await wait_for_members(cluster)

    simulate(scenario)


def test_force_is_refused_unless_exactly_the_named_majority_is_unreachable() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        async def refusal(nodes: str) -> str:
            result = await cluster["b"].kage("quorum", "force", "--nodes-are-off", nodes, "--yes")
            assert result.code == 1, result
            return result.stderr

        await cluster.start(text := cluster_toml("abc", settings=GRACE))
        await lose(cluster, "c")
        assert "the agent on a is responding" in await refusal("a,c")
        assert "which is a majority" in await refusal("c")
        await lose(cluster, "a")
        assert "--nodes-are-off a,c" in await refusal("a")
        assert "the agent on b is responding" in await refusal("a,b,c")
        assert "x" in await refusal("a,x")
        assert (await cluster["b"].kage("quorum", "force", "--nodes-are-off", "a,c", "--dry-run")).code == 0
        await asyncio.sleep(5)
        assert cluster["b"].agent.config.text == cluster["b"].config_file.read_text() == text

    simulate(scenario)


@pytest.mark.parametrize("returning", ["a", "ac"])
def test_returning_nodes_learn_of_their_removal_and_start_nothing(returning: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", settings=GRACE))
        await lose(cluster, "ac")
        await force(cluster, "b", "ac")
        for is_partitioned in (False, True):  # The hosts remember the notice when b is unreachable.
            if is_partitioned:
                await lose(cluster, returning)
                cluster.network.isolate("b")
            for node in returning:
                cluster[node].boot()
            await asyncio.sleep(20)
            assert cluster.hosts_running("app-db") == ["b"]
        for node in returning:
            assert len(cluster[node].notices("node-removed")) == 2
            assert "was removed from the cluster" in cluster[node].status().warnings[0]
            assert advised_commands(cluster, node) == ["systemctl disable --now kagemusha"]
        refused = await cluster["a"].kage("quorum", "force", "--nodes-are-off", "b,c", "--yes")
        assert (refused.code, "a was removed" in refused.stderr) == (1, True)

    simulate(scenario)


def test_nodes_that_return_behind_a_partition_self_fence_when_it_heals() -> None:
    """The lost nodes run `solo`, which the survivor does not, so the test can observe their old majority."""

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", settings=GRACE, hierarchies={"app": "b", "solo": "ac"}))
        await cluster["b"].kage("out-of-service", "app")
        await lose(cluster, "ac")
        assert (await cluster["b"].kage("quorum", "force", "--nodes-are-off", "a,c")).code == 0
        cluster.network.isolate("b")
        for node in "ac":
            cluster[node].boot()
        await cluster.until(lambda: cluster.hosts_running("solo-db"))
        cluster.network.heal()
        await cluster.until(lambda: not cluster.hosts_running("solo-db"), 3)
        await asyncio.sleep(20)
        assert not cluster.hosts_running("solo-db")

    simulate(scenario)


def test_node_that_was_removed_with_quorum_is_notified() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abcd", settings=GRACE))
        await lose(cluster, "d")
        assert (await cluster["b"].kage("node", "remove", "d")).code == 0
        await wait_for_members(cluster)
        cluster["d"].boot()
        await cluster.until(lambda: cluster["d"].is_up and cluster["d"].notices("node-removed"))
        assert "systemctl disable --now kagemusha" in (await cluster["d"].kage("status")).stdout

    simulate(scenario)
