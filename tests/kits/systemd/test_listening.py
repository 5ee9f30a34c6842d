"""Tests which sockets count as the listeners of a unit. The sockets are real, and systemd is scripted."""

import asyncio
import os
import socket
import time
from contextlib import ExitStack
from ipaddress import ip_address

import pytest

from agent.i18n import in_english
from agent.system.address_coverage import STARTUP_S
from agent.system.processes import procfs
from recovery_kits.linux import sockets
from recovery_kits.systemd import listening
from recovery_kits.systemd.unit import UnitStatus
from tests.support.capabilities import installed, needs

# No host has these addresses, and each test process has its own.
OWN = str(ip_address("198.18.0.0") + 2 * (os.getpid() % 60_000) + 1)
VIP = str(ip_address(OWN) + 1)
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
UNIT = "app.service"
IP_FREEBIND = 15
needs_ipv6 = needs(installed("/proc/net/if_inet6"))


class Host:
    """A host on which this process is the only one of app.service."""

    def __init__(self, stack):
        self.stack = stack
        self.age_s = 2 * STARTUP_S
        self.properties = {UNIT: {"ControlGroup": "/app"}}
        self.rules = ""

    def bind(self, address, kind=UDP, port=None, ipv6_only=False):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = self.stack.enter_context(socket.socket(family, kind))
        sock.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ipv6_only)
        sock.bind((address, (6767 if kind == UDP else 0) if port is None else port))
        if kind == TCP:
            sock.listen()
        return sock

    async def run(self, program, *arguments):
        if program != "systemctl":
            return self.rules
        started_us = round((time.monotonic() - self.age_s) * 1e6)
        values = {"LoadState": "loaded", "ActiveState": "active", "ActiveEnterTimestampMonotonic": started_us}
        return "".join(f"{key}={value}\n" for key, value in (values | self.properties[arguments[-1]]).items())

    def inspect(self, unit=UNIT, address=VIP):
        return asyncio.run(listening.inspect_coverage(self.run, [unit], address))


@pytest.fixture
def host(monkeypatch):
    monkeypatch.setattr(UnitStatus, "pids", lambda unit: [os.getpid()] * (unit.cgroup == "/app"))
    monkeypatch.setattr(listening, "find_program", lambda name: name)
    with ExitStack() as stack:
        yield Host(stack)


@pytest.mark.parametrize(("kind", "protocol"), [(UDP, "UDP"), (TCP, "TCP")])
@pytest.mark.parametrize("has_diag", [True, False])
def test_unit_at_the_hosts_address_misses_the_virtual_one_until_it_binds_it(
    host, monkeypatch, kind, protocol, has_diag
):
    def fail(*_):
        raise FileNotFoundError

    if not has_diag:
        monkeypatch.setattr(sockets, "request", fail)
    port = host.bind(OWN, kind).getsockname()[1]
    coverage = host.inspect()
    assert coverage.units[0].binds_individually(VIP)
    assert f"{UNIT} on a listens on {protocol} port {port} at {OWN}, but not at" in in_english(
        coverage.describe_warning("a")
    )
    host.bind(VIP, kind)
    coverage = host.inspect()
    assert coverage.is_covered
    assert coverage.units[0].binds_individually(VIP)


@needs_ipv6
@pytest.mark.parametrize(
    ("bound", "ipv6_only", "address", "is_covered"),
    [
        ("0.0.0.0", False, VIP, True),
        ("::", False, VIP, True),
        ("::", True, VIP, False),
        ("::", True, "2001:db8::10", True),
        ("0.0.0.0", False, "2001:db8::10", False),
        (f"::ffff:{VIP}", False, VIP, True),
    ],
    ids=["wildcard", "dual stack", "only IPv6", "IPv6", "only IPv4", "mapped"],
)
def test_socket_covers_the_families_that_it_accepts(host, bound, ipv6_only, address, is_covered):
    host.bind(bound, TCP, ipv6_only=ipv6_only)
    coverage = host.inspect(address=address)
    assert (coverage.is_covered, coverage.find_miss() is None) == (is_covered, is_covered)
    assert coverage.units[0].binds_individually(address) == bound.startswith("::ffff")


def test_port_that_also_has_a_wildcard_socket_is_not_bound_individually(host):
    host.bind(OWN)
    host.bind("0.0.0.0")
    assert not host.inspect().units[0].binds_individually(VIP)


def test_loopback_multicast_and_client_sockets_are_no_listeners(host):
    host.bind("127.0.0.1", TCP)
    host.bind("224.0.0.251")
    host.bind(OWN, port=0)
    coverage = host.inspect()
    assert (coverage.units[0].listeners, coverage.find_miss()) == ([], None)


def test_wildcard_socket_of_a_udp_client_hides_no_miss(host):
    host.bind(OWN)
    host.bind("0.0.0.0", port=0)
    assert host.inspect().find_miss()


def test_connected_udp_socket_is_not_listed(host):
    sock = host.bind("127.0.0.1", port=0)
    inode = str(os.fstat(sock.fileno()).st_ino)
    assert inode in {bound.inode for bound in sockets.bound_sockets("UDP")}
    sock.connect(sock.getsockname())
    assert inode not in {bound.inode for bound in sockets.bound_sockets("UDP")}


@pytest.mark.parametrize(("bound", "is_missed"), [("0.0.0.0", True), (VIP, False)], ids=["wildcard", "exact"])
def test_other_program_serves_the_address_only_if_it_binds_exactly_that(host, monkeypatch, bound, is_missed):
    inode = str(os.fstat(host.bind(OWN).fileno()).st_ino)
    monkeypatch.setattr(listening, "socket_inodes", lambda _: {inode})
    host.bind(bound, TCP)
    assert bool(host.inspect().find_miss()) == is_missed


@pytest.mark.parametrize(
    ("others", "is_missed"),
    [(["127.0.0.1", OWN], True), (["127.0.0.1"], False), ([OWN], False)],
    ids=["ntpd", "proxy with a local port", "proxy with two addresses"],
)
def test_other_program_that_binds_every_address_hides_no_miss(host, monkeypatch, others, is_missed):
    inode = str(os.fstat(host.bind(OWN).fileno()).st_ino)
    monkeypatch.setattr(listening, "socket_inodes", lambda _: {inode})
    # Another process may have an ephemeral port on loopback, unless this test has taken it there.
    port = host.bind("127.0.0.1", TCP).getsockname()[1] if "127.0.0.1" in others else 6768
    for address in {VIP, *others} - {"127.0.0.1"}:
        host.bind(address, TCP, port)
    assert bool(host.inspect().find_miss()) == is_missed


@pytest.mark.parametrize(("bound", "is_covered"), [("0.0.0.0", True), (OWN, False)], ids=["wildcard", "own"])
def test_socket_unit_listens_although_its_service_has_no_process(host, bound, is_covered):
    port = host.bind(bound, TCP).getsockname()[1]
    listen = f"/run/app.sock (Stream)\nListen={bound}:{port} (Stream)"
    host.properties = {"app.socket": {"Listen": listen, "Triggers": UNIT}, UNIT: {"ActiveState": "inactive"}}
    coverage = host.inspect("app.socket")
    assert (coverage.is_covered, coverage.find_miss() is None) == (is_covered, is_covered)
    assert coverage.units[0].is_activated


def test_wrapper_has_the_listeners_of_its_services(host):
    host.bind(OWN)
    host.properties["app.target"] = {"ConsistsOf": UNIT}
    assert host.inspect("app.target").find_miss().unit == "app.target"


@pytest.mark.parametrize(("name", "has_own_network"), [("conmon", False), ("docker", False), ("httpd", True)])
def test_container_with_forwarded_ports_neither_binds_nor_misses_the_address(
    host, monkeypatch, name, has_own_network
):
    read_link = procfs.read_link
    monkeypatch.setattr(procfs, "read_name", lambda _: name)
    if has_own_network:
        monkeypatch.setattr(
            procfs, "read_link", lambda pid, link: str(pid) if link == "ns/net" else read_link(pid, link)
        )
    host.bind(OWN, TCP)
    coverage = host.inspect()
    assert (coverage.units[0].listeners, coverage.is_served_otherwise) == ([], True)


@pytest.mark.parametrize(
    ("rule", "is_missed"),
    [
        ("udp dport 67 redirect to :6767", False),
        ("-A PREROUTING -p udp --dport 67 -j REDIRECT --to-ports 6767", False),
        ("udp dport 67 dnat ip to OWN:6767", False),
        ("-A PREROUTING -d VIP/32 -j DNAT --to-destination 10.88.0.2", False),
        ("-A DOCKER -p udp --dport 6767 -j DNAT --to-destination 172.17.0.2:6767", True),
        ("udp dport 6767 dnat ip to OWN", False),
        ("-A PREROUTING -p udp -j DNAT --to-destination OWN:6000-7000", False),
        ("ip daddr 192.0.2.7 tcp dport 80 dnat to OWN:8080", True),
        ("-A DOCKER -d OWN/32 -p tcp --dport 80 -j DNAT --to-destination 172.17.0.2:80", True),
        ("udp dport 67 redirect to :67670", True),
        ("ip daddr VIP accept", True),
        ("ip daddr VIP0 dnat to 10.88.0.2", True),
    ],
)
def test_only_a_nat_rule_for_the_address_or_the_listener_excuses_a_miss(host, rule, is_missed):
    host.bind(OWN)
    host.rules = rule.replace("OWN", OWN).replace("VIP", VIP)
    assert bool(host.inspect().find_miss()) == is_missed


@pytest.mark.parametrize(
    ("state", "age_s", "is_starting"), [("active", 1, True), ("activating", 99, True), ("active", 99, False)]
)
def test_unit_counts_as_starting_until_it_has_been_active_for_a_while(host, state, age_s, is_starting):
    host.age_s = age_s
    host.properties[UNIT]["ActiveState"] = state
    assert host.inspect().is_starting == is_starting
