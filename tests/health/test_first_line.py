"""Tests in a virtual cluster that the first line of `kage status` names the cause on every node."""

import asyncio

import pytest

from agent.aws.errors import error_from_response
from agent.cli.ui.status import MAX_WORDS
from tests.support.virtual_cluster import ARBITER, VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import ArbiterStore

pytestmark = pytest.mark.slow

FIVE = dict.fromkeys(("app", "crm", "erp", "mail", "wiki"), "ab")


async def assert_status(cluster: VirtualCluster, nodes: str, cause: str, advice: str) -> None:
    for node in nodes:
        printed = (await cluster[node].kage("status")).stdout
        first, second, *others = printed.splitlines()
        assert cause in first, printed
        assert advice in second, printed
        assert not [line for line in others if line.startswith(("Degraded", "Down", "Unknown"))], printed
        assert len(printed.split()) <= MAX_WORDS, printed
        check = await cluster[node].kage("status", "--check")
        assert check.stdout.splitlines()[0] == first.replace("Degraded", "WARNING")


def test_denial_by_aws_is_named_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async def deny(*_arguments: object) -> None:
        await asyncio.sleep(0.01)
        raise error_from_response("dynamodb", "GetItem", "AccessDeniedException", text="no", status=400)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab", hierarchies=FIVE))
        with monkeypatch.context() as patch:
            patch.setattr(ArbiterStore, "get", deny)
            patch.setattr(ArbiterStore, "put", deny)
            await asyncio.sleep(70)
            await assert_status(cluster, "ab", "because AWS denies the requests of a and b", "kage aws setup")
        await asyncio.sleep(70)
        assert (await cluster["a"].kage("status", "--check")).code == 0
        assert cluster["a"].agent.external.access_log.list_failures() == []

    simulate(scenario)


def test_unreachable_aws_is_named_only_for_the_node_that_is_cut_off() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        cluster.network.cut("b", ARBITER)
        await asyncio.sleep(70)
        await assert_status(cluster, "ab", "because AWS is unreachable from b (", "VPC endpoints")

    simulate(scenario)


def test_lost_standby_of_five_hierarchies_is_one_entry() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab", hierarchies=FIVE))
        cluster["b"].power_off()
        await asyncio.sleep(20)
        await assert_status(cluster, "a", "have no standby, because b stopped responding.", "Check b.")

    simulate(scenario)


def test_failure_keeps_its_remedy_after_a_restart_of_the_agent() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        cluster["a"].broken.add("app-db")
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        await cluster["a"].restart_agent()
        await asyncio.sleep(20)
        await assert_status(cluster, "ab", "failed on a: app-db is not running", "kage recover app-db")
        cluster["a"].broken.clear()
        assert (await cluster["b"].kage("recover", "app-db")).code == 0
        await asyncio.sleep(20)
        assert (await cluster["b"].kage("status", "--check")).code == 0

    simulate(scenario)


@pytest.mark.parametrize(
    ("nodes", "command"), [("b", "b$ kage config reload"), ("ab", ": kage config reload")]
)
def test_file_that_a_peer_rejects_is_one_entry_with_a_remedy(nodes: str, command: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        for node in nodes:
            cluster[node].edit_config(f"{cluster_toml('ab')}a typo")
        await asyncio.sleep(20)
        await assert_status(cluster, "a", "invalid TOML", command)

    simulate(scenario)
