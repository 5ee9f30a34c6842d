"""Finds settings of this host with which HAProxy's health checks pass, but forwarded packets are lost."""

import asyncio
import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address

from agent.config.schema.balancer_pools import Pool
from agent.config.toml.host_port import HostPort
from agent.plan.pools.gateways import TUNNEL_PORT
from recovery_kits.contract import Finding, Tools
from recovery_kits.haproxy.forwarding.firewall import missing_rule_findings
from recovery_kits.linux.ruleset import Packet

_MAX_TRACED = 20  # The number of backends whose packets are traced through the firewall.
_MAX_NAMED = 5


async def host_findings(pool: Pool, tools: Tools, listen: Sequence[HostPort] = ()) -> list[Finding]:
    """Report a firewall that drops forwarded packets, or backends that direct routing cannot reach."""
    settings = pool.settings
    if settings.forward == "nat":
        backends = [
            HostPort("" if member.is_named else member.at.host, member.at.port)
            for member in settings.each_member()[:_MAX_TRACED]
        ] or [HostPort("", settings.port or 0)]
        return await firewall_findings(tools, translates=True, protocol=settings.protocol, to=backends)
    addresses = [member.at.host for member in pool.settings.each_member() if not member.is_named]
    if not (routed := await asyncio.to_thread(lambda: list(filter(_is_off_link, addresses)))):
        return await firewall_findings(tools, translates=False, protocol=settings.protocol, to=listen)
    problem = (
        'forward = "direct" needs every backend on an Ethernet segment of this node, which has none with '
        + ", ".join(routed[:_MAX_NAMED])
    )
    return [Finding(problem, 'set forward = "nat"', key=("pool", pool.name, "forward"))]


async def firewall_findings(
    tools: Tools, *, translates: bool, protocol: str = "tcp", to: Sequence[HostPort] = (), tunnel: str = ""
) -> list[Finding]:
    """Report each chain that drops the packets which are forwarded to the destinations `to`.

    Without translation, the kernel sends an untracked copy of each packet, as if this node had created it.
    """
    first_hook, rule = ("forward", "ct status dnat") if translates else ("output", "ct state untracked")
    packets = [
        Packet(hook, rule, protocol, destination, rule.split()[-1], tunnel)
        for hook in (first_hook, "postrouting")
        for destination in to or [HostPort("", 0)]
    ]
    return await missing_rule_findings(tools, packets)


async def listener_findings(tools: Tools, listen: Sequence[HostPort], tunnel: str = "") -> list[Finding]:
    """Report each chain that keeps IPv4 clients from HAProxy, directly or through the device `tunnel`."""
    packets = list[Packet]()
    for endpoint in listen:
        if (address := ip_address(endpoint.host)).version == 4 and not address.is_loopback:
            destination = HostPort("" if address.is_unspecified else endpoint.host, endpoint.port)
            packets.append(Packet("input", f"tcp dport {endpoint.port}", "tcp", destination))
    if tunnel:
        packets += [packet._replace(rule='iifname "kage*"', tunnel=tunnel) for packet in packets]
        rule = f"udp dport {TUNNEL_PORT}"
        packets += [Packet(hook, rule, "udp", HostPort("", TUNNEL_PORT)) for hook in ("input", "output")]
    return await missing_rule_findings(tools, packets)


def _is_off_link(address: str) -> bool:
    """Return whether only a router leads to `address`. Connecting a UDP socket sends no packet."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
        return probe.connect_ex((address, 9)) == errno.ENETUNREACH
