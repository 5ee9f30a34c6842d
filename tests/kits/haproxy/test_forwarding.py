"""Tests of the forwarding table against the kernel, in network namespaces and without agents."""

import asyncio
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from agent.process.runner import Runner
from recovery_kits import testing
from recovery_kits.contract import Site, Tools
from recovery_kits.haproxy.forwarding.buckets import BUCKETS, Target, assign_buckets
from recovery_kits.haproxy.forwarding.direct import DirectRouting
from recovery_kits.haproxy.forwarding.forwarder import Forwarder, delete_table
from recovery_kits.haproxy.forwarding.host_checks import host_findings
from recovery_kits.haproxy.forwarding.mechanism import Mechanism
from recovery_kits.haproxy.forwarding.nat import AddressTranslation
from recovery_kits.haproxy.forwarding.nftables import Table
from recovery_kits.haproxy.forwarding.pool import select_targets
from recovery_kits.haproxy.forwarding.stranded import PERIOD_S, StrandedFlows
from recovery_kits.haproxy.members import AWAITING_CHECK, BackendState, BackendStats
from recovery_kits.sdk.flows import Flow
from tests.kits.ip.conftest import NetworkNamespace, in_namespace, network_namespace
from tests.support.waiting import wait_until

VIP, NODE, CLIENT, BACKEND, PORT = "10.9.0.100", "10.9.0.1", "10.9.0.2", "10.9.0.3", 7000
LISTEN = (HostPort(VIP, PORT),)
MECHANISMS = [
    mode(LISTEN, protocol) for mode in (AddressTranslation, DirectRouting) for protocol in ("tcp", "udp")
]
FIREWALL = (
    "table ip firewall { chain check { type filter hook forward priority 0; policy %s; ct state new; }; }"
)


@dataclass
class Hosts:
    """A load balancer node, and a peer that is both the client and the backend."""

    node: NetworkNamespace
    peer: NetworkNamespace
    tools: Tools
    notices: list[str]
    cleanup: ExitStack

    def bind(self, address: str, port: int = 0, kind: int = socket.SOCK_DGRAM) -> socket.socket:
        """Return a socket that is bound on the host with `address`."""
        host = self.node if address in {NODE, VIP} else self.peer
        bound = self.cleanup.enter_context(in_namespace(host.pid, lambda: socket.socket(type=kind)))
        bound.settimeout(20)
        bound.bind((address, port))
        return bound


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with network_namespace() as node, network_namespace() as peer, ExitStack() as cleanup:
        node.sh(f"ip link add v0 type veth peer name v0 netns {peer.pid}")
        for host, addresses in ((node, (NODE, VIP)), (peer, (CLIENT, BACKEND))):
            additions = "".join(f"ip address add {address}/24 dev v0; " for address in addresses)
            host.sh(f"{additions} ip link set lo up; ip link set v0 up")
        node.wait_for_link("UP")
        notices, tools = list[str](), testing.tools(Runner(tmp_path / "output"))
        yield Hosts(
            node, peer, replace(tools, site=Site(runtime_dir=tmp_path), tell=notices.append), notices, cleanup
        )


def make_flows(mechanism: Mechanism, count: int) -> tuple[Target, frozenset[Flow]]:
    target = Target(BACKEND, 8000 if mechanism.translates else 0)
    vip, client, backend = map(socket.inet_aton, (VIP, CLIENT, BACKEND))
    return target, frozenset(
        Flow(
            mechanism.protocol_number, vip, PORT, client, port, backend, target.port, target.port and port + 1
        )
        for port in range(2_000, 2_000 + count)
    )


def test_buckets_follow_weights_and_only_those_of_a_removed_target_move() -> None:
    first, second, third = (Target(f"10.0.0.{number}", 80) for number in (1, 2, 3))
    before = assign_buckets({third: 2, first: 1, second: 1})
    assert [Counter(before)[target] / BUCKETS for target in (first, third)] == pytest.approx(
        [0.25, 0.5], abs=0.04
    )
    after = assign_buckets({first: 1, second: 0, third: 2})
    assert {old for old, new in zip(before, after, strict=True) if old != new} == {second}
    assert second not in after
    assert assign_buckets({first: 0}) == []


def test_only_healthy_backends_get_weights_and_only_failed_ones_lose_their_flows() -> None:
    states: list[BackendState] = ["down", "drained", "draining", "closing", "up", "up", "down"]
    backends = [
        BackendStats(f"{BACKEND}:{port}", state, 2, 0, 0, 0, 0, user_weight=2)
        for port, state in enumerate(states)
    ]
    backends[-1] = replace(backends[-1], why=AWAITING_CHECK)
    pool = PoolTable(members=("app:1",), protocol="tcp", forward="nat")

    def weights(settings: PoolTable) -> list[int | None]:
        return [select_targets(backends, settings).get(Target(BACKEND, port)) for port in range(len(states))]

    assert weights(pool) == [None, None, 0, 0, 2, 2, 0]
    assert weights(replace(pool, cut_sessions=False, balance="first-alive")) == [0, 0, 0, 0, 2, 0, 0]


def test_stranded_flow_is_listed_until_its_period_ends_or_its_port_is_reused() -> None:
    stranded, (first, second) = StrandedFlows(), make_flows(MECHANISMS[0], 2)[1]
    assert stranded.update([first, second], [], 0) == [first, second]
    assert stranded.update([], [second._replace(target=bytes(4))], 1) == [first]
    assert stranded.update([first], [], PERIOD_S) == stranded.update([first], [], PERIOD_S + 1) == []


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_flows_outlast_flush_and_new_kit_and_deletion_leaves_nothing(
    hosts: Hosts, mechanism: Mechanism
) -> None:
    tools, (target, flows) = hosts.tools, make_flows(mechanism, 200)
    tools.flows.lists.publish(tools.tag, flows | {min(flows)._replace(local_port=PORT + 1)})

    async def scenario() -> None:
        forwarder = Forwarder(mechanism, tools, "test")
        assert await forwarder.findings() == []
        await forwarder.open({target: 1})
        assert await forwarder.is_intact()
        hosts.node.sh(f"nft flush ruleset; nft '{FIREWALL % 'accept'}'")
        assert not await forwarder.is_intact()
        await forwarder.open({target: 1})
        assert (forwarder.flows, len(hosts.notices)) == (flows, 1)

        tools.flows.lists.publish(tools.tag, frozenset())  # A new agent has no list.
        forwarder = Forwarder(mechanism, tools, "test")
        assert await forwarder.targets_in_use() == {target}
        await forwarder.open({target: 1})
        assert forwarder.open_counts == {target: len(flows)}
        for _ in range(2):
            await forwarder.hand_over()
            assert (await forwarder.is_intact(), forwarder.inherited()) == (False, flows)
        await forwarder.open({target: 1})  # The move has failed, and the hierarchy returns.
        assert set(mechanism.list_flows(Table("test", tools)).open) == flows
        await delete_table(tools, "test")
        assert not AddressTranslation(LISTEN, mechanism.protocol).list_entries()

    hosts.node.run_action(scenario)
    assert hosts.node.sh("nft list tables") == "table ip firewall\n"


@pytest.mark.parametrize("backend", [BACKEND, NODE])
def test_final_list_has_connection_that_no_poll_has_seen(hosts: Hosts, backend: str) -> None:
    server, client = hosts.bind(backend, 8000, socket.SOCK_STREAM), hosts.bind(CLIENT, 0, socket.SOCK_STREAM)
    server.listen()

    async def scenario() -> None:
        forwarder = Forwarder(AddressTranslation(LISTEN), hosts.tools, "test")
        await forwarder.open({Target(backend, 8000): 1})
        client.connect((VIP, PORT))
        accepted, source = server.accept()
        with accepted:
            await forwarder.hand_over()
            assert [(VIP, flow.nat_port) for flow in forwarder.inherited()] == [source]
            await forwarder.open({Target(backend, 8000): 0})
            accepted.send(b"the backend speaks first")
            assert client.recv(100) == b"the backend speaks first"

    hosts.node.run_action(scenario)


@pytest.mark.parametrize("source", [CLIENT, NODE])
def test_udp_client_that_sent_before_a_backend_was_up_is_forwarded_later(hosts: Hosts, source: str) -> None:
    hosts.node.sh(f"nft '{FIREWALL % 'accept'}'")  # It enables connection tracking.
    server, client = hosts.bind(BACKEND, 8000), hosts.bind(source)

    async def scenario() -> None:
        forwarder = Forwarder(AddressTranslation(LISTEN, "udp"), hosts.tools, "test")
        for weight in (0, 1):
            client.sendto(b"early", (VIP, PORT))
            await forwarder.open({Target(BACKEND, 8000): weight})
        client.sendto(b"request", (VIP, PORT))
        server.sendto(b"response", server.recvfrom(100)[1])
        assert client.recvfrom(100) == (b"response", (VIP, PORT))

    hosts.node.run_action(scenario)


def test_clients_of_one_network_share_a_backend_with_client_affinity(hosts: Hosts) -> None:
    async def scenario() -> None:
        forwarder = Forwarder(AddressTranslation(LISTEN, "udp", client_mask=24), hosts.tools, "test")
        await forwarder.open({Target(BACKEND, port): 1 for port in range(8000, 8020)})
        for source in [CLIENT, BACKEND] * 10:
            hosts.bind(source).sendto(b"request", (VIP, PORT))
        tracking = asyncio.create_task(forwarder.track())
        await asyncio.to_thread(wait_until, lambda: len(forwarder.flows) == 20)
        tracking.cancel()
        assert list(forwarder.open_counts.values()) == list(forwarder.totals.values()) == [20]

    hosts.node.run_action(scenario)


def test_findings_name_what_the_host_lacks(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts.node.sh(f"ip route add default via {CLIENT}; nft '{FIREWALL % 'drop'}'")
    settings = PoolTable(members=(f"{BACKEND}:1", "10.8.0.1:1"), protocol="tcp", forward="direct")

    async def scenario() -> None:
        (routed,) = await host_findings(Pool("app", settings), hosts.tools)
        assert routed.problem.endswith("none with 10.8.0.1")
        (firewall,) = await host_findings(Pool("app", replace(settings, forward="nat")), hosts.tools)
        assert "table ip firewall drops" in firewall.problem
        # The kernel reports a missing module with the same error as a missing object.
        monkeypatch.setattr(DirectRouting, "render", lambda *_: "chain test { counter name undefined; }")
        unsupported = Forwarder(DirectRouting(LISTEN), hosts.tools, "test")
        (kernel,) = await unsupported.findings()
        assert "No such file" in kernel.problem
        assert "nft_dup_ipv4" in kernel.remedy
        monkeypatch.setattr("recovery_kits.haproxy.forwarding.forwarder.find_program", lambda _name: None)
        assert "nft is not installed" in (await unsupported.findings())[0].problem

    hosts.node.run_action(scenario)
