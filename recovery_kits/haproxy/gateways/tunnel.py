"""The VXLAN device and the policy routes through which a gateway serves an address that it does not hold.

Invariants:
- The virtual address is local only for packets from the tunnel, so a standby never answers ARP for it.
- Each load balancer has its own device, VXLAN ID and routing tables. No setting of another device changes.
"""

import asyncio
import socket
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

import msgspec

from agent.decoding import decode_json
from agent.plan.pools.gateways import TUNNEL_PORT
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.haproxy.proxy import scratch_directory
from recovery_kits.sdk.output import read_output

DEVICE_PREFIX = "kage"
# Reverse path filtering drops every packet on a device without an address. This one is never a source.
_PLACEHOLDER = "127.74.11.1/32"
_RULE_PRIORITY = 741  # This precedes the rules that distributions add for further network interfaces.
_COMMAND_TIMEOUT_S = 10.0
_FIRST_TABLE = 0x4000_0000


@dataclass(frozen=True)
class ReplyPath:
    """The way in which a standby's replies reach the clients."""

    owner: str  # The owner's address.
    is_direct: bool  # If true, only the replies to the owner's own probes use the tunnel.


class _Rule(msgspec.Struct):
    table: str = ""
    src: str = ""
    dst: str = ""
    iif: str = ""
    oif: str = ""

    def __str__(self) -> str:
        parts = {"from": self.src, "to": self.dst, "iif": self.iif, "oif": self.oif, "lookup": self.table}
        return " ".join(f"{key} {value}" for key, value in parts.items() if value not in {"", "all"})


def mac_of(address: str) -> bytes:
    """Return the MAC address of the tunnel device of the node that has `address`."""
    return b"\x02\x6b" + IPv4Address(address).packed


class Tunnel:
    """This node's end of one load balancer's tunnel. Methods raise CommandFailed or OSError."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self.id = zlib.crc32(f"{tools.site.cluster}/{tools.tag}".encode()) & 0xFF_FFFF
        self.device = f"{DEVICE_PREFIX}{self.id:06x}"
        self._requests, self._outgoing, self._replies = (
            str(_FIRST_TABLE + 4 * self.id + offset) for offset in range(3)
        )

    async def configure(
        self, nodes: Mapping[str, str], addresses: Collection[str], replies: ReplyPath | None
    ) -> None:
        """Create or repair the tunnel to `nodes` for the virtual `addresses`, without disturbing traffic."""
        rules = {f"oif {self.device} lookup {self._outgoing}"}
        for address in addresses:
            rules.add(f"to {address} iif {self.device} lookup {self._requests}")
            rules.add(f"from {address} iif lo lookup {self._replies}")
        own = nodes[self._tools.node]
        peers = [address for address in nodes.values() if address != own]
        if self.index() and mac_of(own).hex(":") not in await self._run("ip", "link", "show", self.device):
            await self.delete()  # This node's address has changed.
        commands = [*self._link_commands(own, peers), *self._route_commands(replies)]
        await self._batch([*commands, *await self._rule_commands(rules)], "ip")
        await self._batch(
            (f"fdb replace {mac_of(peer).hex(':')} dev {self.device} dst {peer}" for peer in peers), "bridge"
        )
        await asyncio.to_thread(self._accept_any_source)

    async def delete(self) -> None:
        """Delete the rules and the device, and with the device its routes."""
        link = [f"link delete {self.device}"] if self.index() else []
        await self._batch([*await self._rule_commands(set()), *link], "ip")

    def index(self) -> int:
        """Return the interface index of the device, or 0 if it does not exist."""
        try:
            return socket.if_nametoindex(self.device)
        except OSError:
            return 0

    async def check_support(self) -> None:
        """Raise an error if the kernel lacks VXLAN or policy routing. A temporary namespace tests both."""
        if self.index():
            return
        try:
            await self._run("unshare", "--net", "true")
        except CommandFailed, OSError:
            return  # A container may allow the tunnel, but no namespace.
        commands = (f"link add {self.device} type vxlan id 1 dstport {TUNNEL_PORT}", "rule add lookup 1")
        await self._batch(commands, "unshare", "--net", "ip")

    def _link_commands(self, own: str, peers: Iterable[str]) -> Iterator[str]:
        device, mac = self.device, mac_of(own).hex(":")
        if not self.index():
            yield (
                f"link add {device} address {mac} mtu 9001 "
                f"type vxlan id {self.id} local {own} dstport {TUNNEL_PORT} nolearning"
            )
        yield f"link set {device} up"
        yield f"address replace {_PLACEHOLDER} dev {device} scope host"
        for peer in peers:
            yield f"neighbor replace {peer} lladdr {mac_of(peer).hex(':')} dev {device}"

    def _route_commands(self, replies: ReplyPath | None) -> Iterator[str]:
        device = self.device
        yield f"route replace local default dev {device} table {self._requests}"
        yield f"route replace default dev {device} table {self._outgoing}"
        if replies is not None and not replies.is_direct:
            yield f"route replace default via {replies.owner} dev {device} onlink table {self._replies}"
            yield f"route flush table {self._replies} scope link"
            return
        # `flush` fails for a table that has never had a route.
        yield f"route replace {_PLACEHOLDER} dev {device} table {self._replies}"
        yield f"route flush table {self._replies}"
        if replies is not None:
            yield f"route replace {replies.owner} dev {device} table {self._replies}"

    async def _rule_commands(self, desired: set[str]) -> list[str]:
        output = await self._run("ip", "-json", "-4", "rule", "show")
        tables = {self._requests, self._outgoing, self._replies}
        try:
            present = {str(rule) for rule in decode_json(output, type=list[_Rule]) if rule.table in tables}
        except msgspec.DecodeError as error:
            raise OSError(f"cannot parse the output of `ip rule`: {error}") from error
        # systemd-networkd deletes the rules of other programs, except those with this protocol.
        return [
            *(f"rule add priority {_RULE_PRIORITY} {rule} protocol kernel" for rule in desired - present),
            *(f"rule delete {rule}" for rule in present - desired),
        ]

    def _accept_any_source(self) -> None:
        """Accept clients that are routed elsewhere, and the replies that come from the owner's address."""
        settings = Path("/proc/sys/net/ipv4/conf") / self.device
        (settings / "rp_filter").write_text("2")
        (settings / "accept_local").write_text("1")

    async def _batch(self, commands: Iterable[str], *argv: str) -> None:
        with scratch_directory() as directory:
            (file := directory / "commands").write_text("".join(f"{command}\n" for command in commands))
            await self._run(*argv, "-batch", str(file))

    async def _run(self, *argv: str) -> str:
        try:
            async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                return await read_output(self._tools.run, *argv)
        except TimeoutError as error:
            raise TimeoutError(f"{argv[0]} did not finish within {_COMMAND_TIMEOUT_S:g} s") from error
