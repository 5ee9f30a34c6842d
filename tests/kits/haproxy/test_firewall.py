"""Tests of the notes about a host's firewall, and of forwarding through a flush of the ruleset."""

import os
import random
import socket
from dataclasses import replace

import pytest

from recovery_kits.haproxy.forwarding import hold
from recovery_kits.haproxy.forwarding.buckets import Target
from recovery_kits.haproxy.forwarding.direct import DirectRouting
from recovery_kits.haproxy.forwarding.firewall import find_drops
from recovery_kits.haproxy.forwarding.forwarder import Forwarder, delete_table
from recovery_kits.haproxy.forwarding.host_checks import listener_findings
from recovery_kits.haproxy.forwarding.nat import AddressTranslation
from recovery_kits.linux.ruleset import Packet
from tests.kits.haproxy.test_forwarding import BACKEND, CLIENT, LISTEN, PORT, VIP, Hosts, hosts
from tests.kits.haproxy.test_forwarding_faults import MODES, make_kit
from tests.support.waiting import wait_until

__all__ = ["hosts"]

CAN_PERSIST = tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 9)
# These have the structure of the rules of ufw 0.36, firewalld 1.3 and Docker. USER is the operator's rule.
UFW = """
    chain not-local { fib daddr type local counter return; limit rate 3/minute log prefix "[drop] "; drop; }
    chain user { USER; }
    chain before {
        iifname "lo" accept; ct state related,established accept; ct state invalid drop
        meta l4proto icmp icmp type echo-request accept; udp sport 67 udp dport 68 accept
        jump not-local; ip daddr 224.0.0.251 udp dport 5353 accept; jump user
    }
    chain INPUT { type filter hook input priority 0; policy drop; counter jump before; }
    chain FORWARD { type filter hook forward priority 0; policy drop; jump user; }
"""
FIREWALLD = """
    chain allow { tcp dport 22 accept; ip6 daddr fe80::/64 udp dport 546 accept; USER; }
    chain public { jump allow; meta l4proto { icmp, ipv6-icmp } accept; reject with icmpx admin-prohibited; }
    chain zones { iifname "eth0" goto public; goto public; }
    chain INPUT { type filter hook input priority 10; ct status dnat accept; jump zones; reject; }
    chain FORWARD { type filter hook forward priority 10; ct status dnat accept; jump zones; reject; }
"""
DOCKER = """
    chain user { USER; return; }
    chain FORWARD {
        type filter hook forward priority 0; policy drop; jump user
        oifname "docker0" ct state related,established accept; iifname "docker0" oifname != "docker0" accept
    }
"""
MAPPED = """
    chain lan { USER; }
    chain INPUT {
        type filter hook input priority 0; policy drop
        ct state vmap { established : accept, invalid : drop }; iifname vmap { lo : accept, v0 : jump lan }
    }
"""
FIREWALLS = {"ufw": UFW, "firewalld": FIREWALLD, "docker": DOCKER, "mapped": MAPPED}
CLIENTS, TUNNEL, DEVICE, DNAT = f"tcp dport {PORT}", "udp dport 7411", 'iifname "kage*"', "ct status dnat"


@pytest.mark.parametrize(
    ("firewall", "mode", "accepted", "missing"),
    [
        ("ufw", "proxy", ["tcp dport 80"], [CLIENTS]),
        ("ufw", "proxy", ["ip saddr 10.0.0.0/8 tcp dport { 80, 6000-8000 }"], []),
        ("ufw", "nat", [f"ip daddr 10.8.0.0/24 {CLIENTS}"], [DNAT]),
        ("ufw", "nat", [f"ip daddr 10.9.0.0/24 {CLIENTS}"], []),
        ("ufw", "direct", [], []),
        ("ufw", "self", [CLIENTS, TUNNEL], [DEVICE]),
        ("firewalld", "nat", [], []),
        ("firewalld", "self", [], [CLIENTS, DEVICE, TUNNEL]),
        ("firewalld", "self", [CLIENTS, TUNNEL], []),
        ("docker", "nat", [], [DNAT]),
        ("docker", "nat", [DNAT], []),
        ("mapped", "proxy", [], [CLIENTS]),
        ("mapped", "proxy", [f"ip daddr . tcp dport {{ {VIP} . {PORT} }}"], []),
    ],
)
def test_note_names_exactly_the_missing_rules(
    hosts: Hosts, firewall: str, mode: str, accepted: list[str], missing: list[str]
) -> None:
    body = FIREWALLS[firewall].replace(
        "USER", "; ".join(["counter", *(f"{rule} accept" for rule in accepted)])
    )
    hosts.node.sh(f"nft 'table inet firewall {{ {body} }}'")
    kit = make_kit(hosts, MODES[mode])
    findings = [*hosts.node.run_action(kit.forwarding.findings), *hosts.node.run_action(kit.gateway.findings)]
    assert [finding.remedy.split("`")[1] for finding in findings] == [f"{rule} accept" for rule in missing]
    assert all(finding.note for finding in findings)


@pytest.mark.parametrize(
    ("rule", "is_missing"),
    [
        ("meter flood { ip daddr limit rate over 100/second } drop", True),
        ("add @seen { ip daddr ct count over 100 } drop", True),
        ("ip daddr >= 224.0.0.0 drop", True),
        ("ip daddr != @seen drop", True),
        (f'iifname "br-0123456789ab" {CLIENTS} accept', True),
        (f'iifname "br-lan" {CLIENTS} accept', False),
        (f'iifname "lom1" {CLIENTS} accept', False),
        (f"{CLIENTS} update @seen {{ ip daddr }} accept", False),
        (f"{CLIENTS} meter rate {{ ip protocol limit rate 100/second }} accept", False),
        (f"tcp dport 22 jump {{ counter; drop; }}; {CLIENTS} accept", False),
    ],
)
def test_unusual_rule_counts_in_favor_of_packet(hosts: Hosts, rule: str, is_missing: bool) -> None:
    chain = f"chain input {{ type filter hook input priority 0; policy drop; {rule}; }}"
    hosts.node.sh(f"nft 'table ip firewall {{ set seen {{ type ipv4_addr; flags dynamic; }}; {chain}; }}'")
    assert len(hosts.node.run_action(lambda: listener_findings(hosts.tools, LISTEN))) == is_missing


def test_random_rule_raises_no_error_and_drops_only_with_that_verdict() -> None:
    words = (
        "ip daddr|ip daddr|tcp dport|udp dport|ct state|iifname|meta l4proto|fib daddr type|!=|>=|&|.|{|}|"
        f'@set|add|meter|map|vmap|80|1-|1-2-3|\u00b2|{VIP}|10.0.0.0/8|10.0.0.0/99|::1|"[a*"|"|comment|'
        ",|:|limit|new|counter|accept|drop|return|jump|goto|other"
    ).split("|")
    packets = [
        Packet("input", "rule", "tcp", replace(LISTEN[0], host=host), tunnel=tunnel)
        for host, tunnel in ((VIP, ""), ("", "kage1"))
    ]
    generator = random.Random(1)
    for _ in range(3_000):
        rule = " ".join(generator.choices(words, k=generator.randint(1, 6)))
        for verdict in ("accept", "drop"):
            body = f"\t\ttype filter hook input priority 0; policy accept;\n\t\t{rule} {verdict}\n"
            drops = list(find_drops(f"table ip firewall {{\n\tchain input {{\n{body}\t}}\n}}\n", packets))
            assert not drops or "drop" in f"{rule} {verdict}", rule


def test_loopback_listener_needs_no_rule(hosts: Hosts) -> None:
    hosts.node.sh(f"nft 'table inet firewall {{ {UFW.replace('USER', 'counter')} }}'")
    listen = [replace(LISTEN[0], host="127.0.0.1")]
    assert hosts.node.run_action(lambda: listener_findings(hosts.tools, listen)) == []


def test_translated_connection_continues_while_ruleset_is_flushed(hosts: Hosts) -> None:
    server, client = hosts.bind(BACKEND, 8000), hosts.bind(CLIENT)
    forwarder = Forwarder(AddressTranslation(LISTEN, "udp"), hosts.tools, "test")

    def exchange() -> None:
        client.sendto(b"request", (VIP, PORT))
        server.sendto(b"response", server.recvfrom(100)[1])
        assert client.recvfrom(100) == (b"response", (VIP, PORT))

    async def scenario() -> None:
        await forwarder.open({Target(BACKEND, 8000): 1})
        await forwarder.poll()
        exchange()
        hosts.node.sh("nft flush ruleset")
        if not CAN_PERSIST:
            await forwarder.poll()
        exchange()
        await forwarder.close()
        assert "hold" not in hosts.node.sh("nft list tables")

    hosts.node.run_action(scenario)


def test_packets_are_held_once_for_each_flush(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hold, "HOLD_S", 1)
    local, client = hosts.bind(VIP, PORT), hosts.bind(CLIENT)
    forwarder = Forwarder(DirectRouting(LISTEN, "udp"), hosts.tools, "test")
    local.settimeout(0.1)

    def is_delivered() -> bool:
        client.sendto(b"request", (VIP, PORT))
        try:
            return bool(local.recv(100))
        except TimeoutError:
            return False

    async def scenario() -> None:
        await forwarder.open({})  # Without a target, the table delivers the packets to this node.
        for _ in range(2):
            await forwarder.poll()
            assert is_delivered()
            hosts.node.sh("nft flush ruleset")
            assert is_delivered() != CAN_PERSIST
            wait_until(is_delivered)
        await forwarder.hold.release()

    hosts.node.run_action(scenario)


def test_table_of_killed_agent_is_replaced_and_deleted(hosts: Hosts) -> None:
    async def run_until_killed() -> None:
        forwarder = Forwarder(AddressTranslation(LISTEN), hosts.tools, "test")
        await forwarder.open({Target(BACKEND, 8000): 1})
        await forwarder.poll()
        assert ("flags owner" in hosts.node.sh("nft list ruleset")) == CAN_PERSIST
        (forwarder.hold._owner or socket.socket()).close()

    for _ in range(2):
        hosts.node.run_action(run_until_killed)
    # A deletion begins with this command, which fails for a persistent table.
    hosts.node.sh("nft add table ip kagemusha-test-res")
    hosts.node.run_action(lambda: delete_table(hosts.tools, "test"))
    assert hosts.node.sh("nft list tables") == ""
