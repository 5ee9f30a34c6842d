"""The kernel objects of one gateway: its tunnel, its guard table and, on the owner, the forwarding table."""

import asyncio
import os
import socket
import time
from collections.abc import Mapping, Sequence
from ipaddress import ip_address

from agent.config.toml.host_port import HostPort
from agent.plan.pools.gateways import DOWN, SERVING, GatewayView
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.haproxy.forwarding.buckets import Target
from recovery_kits.haproxy.forwarding.direct import DirectRouting
from recovery_kits.haproxy.forwarding.forwarder import Forwarder, delete_table
from recovery_kits.haproxy.forwarding.host_checks import firewall_findings, listener_findings
from recovery_kits.haproxy.forwarding.nftables import PROGRAM, Table
from recovery_kits.haproxy.gateways.guard import render_guard
from recovery_kits.haproxy.gateways.tunnel import ReplyPath, Tunnel
from recovery_kits.linux.connections import list_connections
from recovery_kits.sdk.flows import MAX_FLOWS, Flow

REPAIR_INTERVAL_S = 30.0  # The tunnel is rewritten this often, and sooner while a probe fails.
_URGENT_REPAIR_INTERVAL_S = 3.0
_GUARD, _FORWARDING = "tunnel", "gateways"  # The names of the tables.


class DataPath:
    """Creates and repairs one gateway's kernel objects. Methods raise CommandFailed or OSError."""

    def __init__(self, listen: Sequence[HostPort], tools: Tools) -> None:
        self._listen, self._tools = listen, tools
        self.addresses = {node: addresses[0] for node, addresses in tools.site.nodes.items()}
        self.tunnel, self._guard = Tunnel(tools), Table(_GUARD, tools)
        self.forwarder = self._new_forwarder()
        self._guarded: tuple[bool, str] | None = None  # The role in the guard table, and its fingerprint.
        self._configured: tuple[ReplyPath | None, int] | None = None  # With the index of the device.
        self._configured_s = 0.0

    async def guard(self, *, is_owner: bool) -> None:
        """Write the guard table for a role, unless it is intact."""
        if self._guarded != (is_owner, await self._guard.fingerprint()):
            self._guarded = None
            nodes = self.addresses.values()
            await self._guard.replace(render_guard(self.tunnel, nodes, self._listen, is_owner=is_owner))
            self._guarded = is_owner, await self._guard.fingerprint()

    async def connect(self, replies: ReplyPath | None, *, is_suspect: bool = False) -> None:
        """Write the tunnel if the reply path has changed, or a repair is due."""
        interval_s = _URGENT_REPAIR_INTERVAL_S if is_suspect else REPAIR_INTERVAL_S
        index = self.tunnel.index()
        if self._configured == (replies, index) and time.monotonic() - self._configured_s < interval_s:
            return
        self._configured = None
        if not index:  # The rules refer to the device by its index, and a new forwarder rewrites them.
            await self.forwarder.hold.release()
            self.forwarder = self._new_forwarder()
        await self.tunnel.configure(self.addresses, {endpoint.host for endpoint in self._listen}, replies)
        self._configured, self._configured_s = (replies, self.tunnel.index()), time.monotonic()

    async def adopt_connections(self) -> None:
        """List the connections that this node accepted before self-balancing, so that they stay here."""
        own = socket.inet_aton(self.addresses[self._tools.node])
        hosts = {ip_address(endpoint.host) for endpoint in self._listen}

        def list_flows() -> frozenset[Flow]:
            found = list_connections(hosts, MAX_FLOWS)
            return frozenset(Flow(int(socket.IPPROTO_TCP), *connection, own) for connection in found)

        if flows := await asyncio.to_thread(list_flows):
            self._tools.flows.lists.publish(self._tools.tag, flows)

    async def spread(self, roster: Mapping[str, GatewayView]) -> None:
        """Send new connections to the serving gateways, and end those of the gateways that are down."""
        await self.forwarder.open(
            {
                Target(self.addresses[node]): int(view.state == SERVING)
                for node, view in roster.items()
                if view.state != DOWN
            }
        )

    async def findings(self) -> list[Finding]:
        """Report an unsuitable comm path, or a missing program or kernel feature."""
        if any(ip_address(address).version != 4 for address in self.addresses.values()):
            problem = "self_balancing uses the preferred comm path, which has IPv6 addresses"
            return [Finding(problem, "prefer a comm path with IPv4 addresses", key=("self_balancing",))]
        if missing := [
            program for program in ("ip", "bridge") if await asyncio.to_thread(find_program, program) is None
        ]:
            problem = f"self_balancing needs programs that are not installed: {', '.join(missing)}"
            return [Finding(problem, install_hint(*missing))]
        # The kernel would reject rules for a tunnel device that does not exist yet.
        findings = await Forwarder(DirectRouting(self._listen), self._tools, _FORWARDING).findings()
        if findings or os.geteuid() != 0:
            return findings
        try:
            nodes = self.addresses.values()
            await self._guard.check(render_guard(self.tunnel, nodes, self._listen, is_owner=False))
            await self.tunnel.check_support()
        except (CommandFailed, OSError) as error:
            remedy = "use a kernel with policy routing and the modules vxlan and nft_fib_ipv4"
            return [Finding(f"this node cannot be a gateway: {error}", remedy)]
        device = self.tunnel.device
        findings = await firewall_findings(self._tools, translates=False, to=self._listen, tunnel=device)
        return [*findings, *await listener_findings(self._tools, self._listen, device)]

    def _new_forwarder(self) -> Forwarder:
        own = self.addresses[self._tools.node]
        return Forwarder(
            DirectRouting(self._listen, device=self.tunnel.device, own=own), self._tools, _FORWARDING
        )


async def delete_data_path(tools: Tools) -> None:
    """Delete every kernel object of a resource's gateway, whatever its settings were."""
    # Without the program, nothing was created, because the guard comes first.
    if await asyncio.to_thread(find_program, PROGRAM) is not None:
        await delete_table(tools, _FORWARDING)
        await Tunnel(tools).delete()
        await Table(_GUARD, tools).delete()
