"""Tests of packet forwarding and self-balancing on a host with a firewall, a fault or slow commands."""

import asyncio
import errno
import itertools
import socket
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.core.effects import Kind
from agent.core.ids import Tag
from agent.plan.pools.gateways import ClusterFacts, GatewayStatus
from agent.services.gateways import GatewayService
from recovery_kits.contract import Check, KitError
from recovery_kits.haproxy.forwarding import conntrack, pool
from recovery_kits.haproxy.forwarding.buckets import Target
from recovery_kits.haproxy.forwarding.direct import DirectRouting
from recovery_kits.haproxy.forwarding.forwarder import Forwarder, delete_table
from recovery_kits.haproxy.forwarding.handshakes import read_handshakes
from recovery_kits.haproxy.forwarding.host_checks import host_findings
from recovery_kits.haproxy.forwarding.nat import AddressTranslation
from recovery_kits.haproxy.forwarding.nftables import Table
from recovery_kits.haproxy.gateways import gateway, reports, roster
from recovery_kits.haproxy.kit import HaproxyKit
from recovery_kits.haproxy.members import BackendStats, PoolStats
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.runtime_state import ServedPools
from tests.kits.haproxy.test_forwarding import BACKEND, CLIENT, LISTEN, NODE, PORT, VIP, Hosts, hosts
from tests.support.waiting import wait_until

__all__ = ["hosts"]

PROXY = PoolTable(members=(f"{BACKEND}:{PORT}",), protocol="tcp")
NAT = replace(PROXY, forward="nat")
HEALTHY = BackendStats(f"{BACKEND}:{PORT}", "up", 1, 0, 0, 0, 0, user_weight=1)


@pytest.fixture(autouse=True)
def stats(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace HAProxy, and return the source of its statistics."""
    monkeypatch.setattr(Proxy, "execute", AsyncMock(return_value=""))
    monkeypatch.setattr(pool, "parse_stats", source := Mock(return_value=PoolStats(members=(HEALTHY,))))
    return source


def make_kit(hosts: Hosts, settings: PoolTable) -> HaproxyKit:
    """Return the kit of the node `a`. A proxy balances itself with the node `b`."""
    site = replace(hosts.tools.site, nodes={"a": (NODE,), "b": (CLIENT,)})
    parameters = HaproxyParameters(
        listen=LISTEN, pool=Pool("app", settings), self_balancing=settings is PROXY
    )
    return HaproxyKit(parameters, replace(hosts.tools, node="a", site=site))


def add_firewall(hosts: Hosts, hook: str, rules: str) -> None:
    hosts.node.sh(
        f"nft 'table ip firewall {{ chain test {{ type filter hook {hook} priority 0; {rules}; }}; }}'"
    )


def wait_counted(hosts: Hosts) -> None:
    wait_until(lambda: "packets 0" not in hosts.node.sh("nft list table ip firewall"))


def send_syn(hosts: Hosts) -> None:
    client = hosts.bind(CLIENT, 0, socket.SOCK_STREAM)
    client.settimeout(0)
    client.connect_ex((VIP, PORT))


@pytest.mark.parametrize(("code", "later"), [(errno.EADDRNOTAVAIL, "down"), (errno.EMFILE, "excluded")])
def test_owner_that_cannot_probe_serves_alone(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, code: int, later: str
) -> None:
    error, owner = OSError(code, "injected"), make_kit(hosts, PROXY).gateway
    monkeypatch.setattr(gateway, "probe_gateways", Mock(side_effect=[{CLIENT}, error, error, {CLIENT}]))
    monkeypatch.setattr(roster, "SILENCE_S", 1e-6)
    monkeypatch.setattr(reports, "REPORT_TTL_S", 600)
    owner.facts = ClusterFacts(owner="a")
    owner.reports.add("b", GatewayStatus(), 0)

    async def scenario() -> None:
        await owner.restore()
        for expected in ("serving", "excluded", later, "serving"):
            await owner.reconcile()
            assert owner.status().roster["b"].state == expected
            buckets = hosts.node.sh("nft list chain ip kagemusha-gateways-res choose")
            assert socket.inet_aton(CLIENT if expected == "serving" else NODE).hex() in buckets
        await owner.release()

    hosts.node.run_action(scenario)


@pytest.mark.parametrize("traffic", ["download", "upload", "unanswered"])
def test_excluded_gateway_reports_traffic_only_if_its_replies_arrive(hosts: Hosts, traffic: str) -> None:
    standby, listener = make_kit(hosts, PROXY).gateway, hosts.bind(VIP, PORT, socket.SOCK_STREAM)
    listener.listen()
    (client := hosts.bind(CLIENT, 0, socket.SOCK_STREAM)).connect((VIP, PORT))
    server = hosts.cleanup.enter_context(listener.accept()[0])
    if traffic == "unanswered":
        add_firewall(hosts, "output", "meta l4proto tcp drop")

    async def scenario() -> None:
        await standby.reconcile()
        await standby.reconcile()
        assert standby.status().idle_s is None
        if traffic != "download":
            client.send(b"request")
            assert server.recv(100) == b"request"
        if traffic != "upload":
            server.send(b"response")
        await standby.reconcile()
        if traffic == "unanswered":
            await standby.reconcile()
            assert standby.status().idle_s is None
            return
        if traffic == "upload":
            client.send(b"more")
            assert server.recv(100) == b"more"
        async with asyncio.timeout(20):
            while standby.status().idle_s is None:
                await standby.reconcile()

    hosts.node.run_action(scenario)


def test_output_policy_is_noted_for_gateways_and_direct_routing(hosts: Hosts) -> None:
    add_firewall(hosts, "output", "policy drop")

    async def scenario() -> None:
        finding, tunnel = await make_kit(hosts, PROXY).gateway.findings()
        assert "`ct state untracked accept`" in finding.remedy
        assert "`udp dport 7411 accept`" in tunnel.remedy
        assert await host_findings(Pool("app", replace(PROXY, forward="direct")), hosts.tools) == [finding]

    hosts.node.run_action(scenario)


MODES = {"proxy": replace(PROXY), "self": PROXY, "nat": NAT, "direct": replace(PROXY, forward="direct")}


@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(MODES, 2)))
def test_new_mode_passes_its_check_before_and_after_activation(hosts: Hosts, old: str, new: str) -> None:
    before, after = make_kit(hosts, MODES[old]), make_kit(hosts, MODES[new])

    async def scenario() -> None:
        await before.gateway.restore()
        await before.forwarding.restore()
        assert await after.forwarding.quick_check() == Check.ok()
        await after.gateway.restore()
        await after.forwarding.resume()
        await after.forwarding.apply(PoolStats(members=(HEALTHY,)))
        assert await after.forwarding.quick_check() == Check.ok()

    hosts.node.run_action(scenario)
    tables = {"proxy": [], "self": ["gateways", "tunnel"]}.get(new, ["forward"])
    assert sorted(line.split("-")[1] for line in hosts.node.sh("nft list tables").splitlines()) == tables
    assert ("dnat" in hosts.node.sh("nft list ruleset")) == (new == "nat")


def test_client_that_only_listens_is_reset_when_table_is_deleted(hosts: Hosts) -> None:
    hosts.bind(BACKEND, 8000, socket.SOCK_STREAM).listen()
    client = hosts.bind(CLIENT, 0, socket.SOCK_STREAM)

    async def scenario() -> None:
        forwarder = Forwarder(AddressTranslation(LISTEN), hosts.tools, "test")
        await forwarder.open({Target(BACKEND, 8000): 1})
        client.connect((VIP, PORT))
        await forwarder.hand_over()
        await delete_table(hosts.tools, "test")

    hosts.node.run_action(scenario)
    with pytest.raises(ConnectionResetError):
        client.recv(1)


def test_interrupted_start_is_not_taken_for_change_of_mode(hosts: Hosts) -> None:
    hosts.node.run_action(make_kit(hosts, NAT).forwarding.prepare)
    assert hosts.node.run_action(make_kit(hosts, NAT).forwarding.quick_check) != Check.ok()


def test_reply_to_port_of_direct_balancer_reaches_its_nat_client(hosts: Hosts) -> None:
    server, client = hosts.bind(BACKEND, 8000), hosts.bind(CLIENT, PORT + 1)
    direct = DirectRouting([replace(LISTEN[0], port=PORT + 1)], "udp")

    async def scenario() -> None:
        await Forwarder(AddressTranslation(LISTEN, "udp"), hosts.tools, "nat").open(
            {Target(BACKEND, 8000): 1}
        )
        await Forwarder(direct, hosts.tools, "direct").open({Target(BACKEND): 1})

    hosts.node.run_action(scenario)
    client.sendto(b"request", (VIP, PORT))
    server.sendto(b"response", server.recvfrom(100)[1])
    assert client.recvfrom(100) == (b"response", (VIP, PORT))


def test_forwarded_packet_leaves_untracked_and_without_mark(hosts: Hosts) -> None:
    add_firewall(hosts, "output", f"ip daddr {VIP} ct state untracked meta mark 0 counter drop")
    forwarder = Forwarder(DirectRouting(LISTEN), hosts.tools, "test")
    hosts.node.run_action(lambda: forwarder.open({Target(BACKEND): 1}))
    send_syn(hosts)
    wait_counted(hosts)


def test_standby_routes_packets_for_the_virtual_address(hosts: Hosts) -> None:
    hosts.node.sh(f"ip address delete {VIP}/24 dev v0; sysctl -w net.ipv4.ip_forward=1")
    hosts.peer.sh(f"ip route add {VIP} via {NODE}")
    add_firewall(hosts, "forward", "counter drop")
    hosts.node.run_action(make_kit(hosts, PROXY).gateway.stand_by)
    send_syn(hosts)
    wait_counted(hosts)


def test_forwarding_is_tracked_after_background_task_has_failed(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, stats: Mock
) -> None:
    kit = make_kit(hosts, NAT)
    monkeypatch.setattr(ServedPools, "discover_backends", AsyncMock(side_effect=OSError("injected")))
    hosts.bind(BACKEND, PORT, socket.SOCK_STREAM).listen()

    def verify() -> None:
        hosts.bind(CLIENT, 0, socket.SOCK_STREAM).connect((VIP, PORT))
        wait_until(lambda: kit.tools.flows.lists.latest(kit.tools.tag))
        stats.return_value = PoolStats(members=(replace(HEALTHY, state="down"),))
        wait_until(lambda: BACKEND not in hosts.node.sh("nft list chain ip kagemusha-forward-res choose"))

    async def scenario() -> None:
        service = asyncio.create_task(GatewayService(Mock(), lambda: {Tag("res"): kit}).run())
        await kit.forwarding.restore()
        with pytest.raises(KitError, match="injected"):
            await kit.attend()
        await asyncio.to_thread(verify)
        service.cancel()

    hosts.node.run_action(scenario)


@pytest.mark.parametrize("settings", [PROXY, NAT], ids=["gateway", "nat"])
def test_hung_command_does_not_block_release(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, settings: PoolTable
) -> None:
    hosts.tools = replace(hosts.tools, authority=Mock(ms_left=lambda: 10))
    kit = make_kit(hosts, settings)

    async def scenario() -> None:
        await kit.gateway.restore()
        await kit.forwarding.restore()
        with monkeypatch.context() as patch:
            patch.setattr(Table, "run", hung := Mock(side_effect=lambda *_: asyncio.Event().wait()))
            async with asyncio.timeout(20):
                assert not await kit.gateway.remove()
                await kit.forwarding.remove()
                hung.reset_mock()
                await kit.force_remove()
            hung.assert_not_called()
        assert kit.gateway.role != gateway.OWNER
        await (kit.gateway if settings is PROXY else kit.forwarding).stand_by()
        assert "chain choose" not in hosts.node.sh("nft list ruleset")

    hosts.node.run_action(scenario)


def test_owner_warns_until_connection_tracking_table_has_room(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts.tools = replace(hosts.tools, conditions=(conditions := Mock()))
    forwarding = make_kit(hosts, NAT).forwarding

    async def scenario() -> None:
        await forwarding.restore()
        assert conntrack.read_usage() < 0.5
        tracking = asyncio.create_task(forwarding.track())
        for usage, expected in ((0.8, conditions.set), (0.6, conditions.clear)):
            monkeypatch.setattr(conntrack, "read_usage", Mock(return_value=usage))
            await asyncio.to_thread(wait_until, expected.call_args_list.copy)
            assert Kind(expected.call_args.args[0]) is Kind.CONNTRACK_FILLING
        tracking.cancel()

    hosts.node.run_action(scenario)


@pytest.mark.parametrize(("mode", "hook"), [("nat", "forward"), ("direct", "output")])
def test_owner_reports_forwarding_that_no_client_has_passed(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, mode: str, hook: str
) -> None:
    monkeypatch.setattr(pool, "HANDSHAKE_INTERVAL_S", 0.05)
    hosts.tools = replace(hosts.tools, conditions=(conditions := Mock()))
    forwarding, table = (
        make_kit(hosts, replace(PROXY, forward=mode)).forwarding,
        Table("forward", hosts.tools),
    )
    add_firewall(hosts, hook, "policy drop")
    hosts.bind(BACKEND, PORT, socket.SOCK_STREAM).listen()
    client = hosts.bind(CLIENT, 0, socket.SOCK_STREAM)

    def was_called(method: Mock) -> bool:
        return any(Kind(call.args[0]) is Kind.FORWARDING_UNANSWERED for call in method.call_args_list)

    async def scenario() -> None:
        await forwarding.restore()
        assert read_handshakes(table) == "none"
        tracking = asyncio.create_task(forwarding.track())
        client.settimeout(0)
        client.connect_ex((VIP, PORT))
        await asyncio.to_thread(wait_until, lambda: was_called(conditions.set))
        assert not was_called(conditions.clear)
        if mode == "nat":  # With `direct`, the peer cannot be both the client and the backend.
            hosts.node.sh("nft delete table ip firewall")
            await asyncio.to_thread(hosts.bind(CLIENT, 0, socket.SOCK_STREAM).connect, (VIP, PORT))
            await asyncio.to_thread(wait_until, lambda: was_called(conditions.clear))
        tracking.cancel()

    hosts.node.run_action(scenario)
