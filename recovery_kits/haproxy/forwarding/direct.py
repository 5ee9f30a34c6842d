"""Direct routing: a client's packet goes unchanged to the MAC address of a target, which replies directly.

This node sees only the client's half of a connection, so it records the flows in nftables maps instead of
using connection tracking. While a packet passes the rules, its mark holds the address of its target.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from recovery_kits.haproxy.forwarding.buckets import Target, Targets, render_choice
from recovery_kits.haproxy.forwarding.mechanism import CLAIMED, Listing, Mechanism
from recovery_kits.haproxy.forwarding.nftables import Table, render_chain, render_set
from recovery_kits.sdk.flows import Flow

# A flow without a record, because it was idle for this long or the map is full, goes to its bucket's target.
_IDLE_TIMEOUTS, _CLOSING_TIMEOUT, _MAP_SIZE = {"tcp": "15m", "udp": "2m"}, "1m", 262_144
_KEY = "ip saddr . th sport . ip daddr . th dport"
_RECORD = f"{{ {_KEY} : meta mark }}"
_PACKED_KEY = struct.Struct("!4sH2x4sH2x")
_DELIVER_LOCALLY = "meta mark set 0 accept"


@dataclass(frozen=True)
class DirectRouting(Mechanism):
    """The mode `direct`. Every target must be on a link of this node."""

    kernel_modules = "nf_tables, nft_ct, nft_dup_ipv4, nft_hash and nft_limit"
    translates = False

    device: str | None = None  # A tunnel to the targets. Packets that arrive on it are not forwarded again.
    own: str | None = None  # The address of the target that stands for this node's own sockets.

    def render(self, targets: Targets) -> str:
        """Return the rules that select a target for each new flow, and send the flow's packets there."""
        remote = [target.address for target in targets if target.address != self.own]
        device = f' device "{self.device}"' if self.device else ""
        clients = [
            *([f'iifname "{self.device}" accept'] if self.device else []),
            # Path MTU discovery must reach the target that sent the large packet. Once this node knows
            # the path's MTU, it rejects the replies that it relays itself, and that error arrives on `lo`.
            f"ip daddr {self.addresses} icmp type destination-unreachable limit rate 1000/second jump copy",
            'iifname "lo" accept',
            f"{self.from_client} meta priority != {CLAIMED} goto find",
        ]
        render_flows = self._render_tcp if self.protocol == "tcp" else self._render_udp
        return (
            _render_map("flows", _IDLE_TIMEOUTS[self.protocol])
            + "set totals { type mark; flags dynamic, timeout; timeout 7d; size 65535; }\n"
            + render_chain("copy", (f"dup to {address}{device}" for address in remote))
            + _render_send(remote, device)
            + render_chain("choose", self._choice_rules(targets))
            + render_flows([_mark(target.address) for target in targets])
            + render_chain("clients", clients, "filter hook prerouting priority raw")
            + ("" if self.device else self.render_handshake_watch(targets))  # Gateways have their own probes.
            + self.render_claim()
            + self.render_loop_guard()
        )

    def _choice_rules(self, targets: Targets) -> Iterator[str]:
        choice = render_choice(targets, self.client_mask, lambda target: str(_mark(target.address)))
        yield f"meta mark set {choice or 0}"
        yield "update @totals { meta mark counter }"

    def _render_tcp(self, alive: Sequence[int]) -> str:
        """Return the chains for TCP. This node's own stack resets a connection whose target has died."""
        find = [
            f"tcp flags & (syn | ack) == syn delete @flows {_RECORD} delete @closing {_RECORD}",
            f"meta mark set {_KEY} map @flows goto record",
            f"meta mark set {_KEY} map @closing goto finish",
            "jump choose",
            "goto record",
        ]
        record = [
            "tcp flags & (fin | rst) != 0 goto finish",
            f"meta mark != {render_set([0, *alive])} goto finish",
            f"update @flows {_RECORD}",
            "goto send",
        ]
        return (
            _render_map("closing", _CLOSING_TIMEOUT)
            + render_chain("finish", [f"update @closing {_RECORD}", f"delete @flows {_RECORD}", "goto send"])
            + render_chain("record", record)
            + render_chain("find", find)
        )

    def _render_udp(self, alive: Sequence[int]) -> str:
        """Return the chains for UDP. A flow whose target has died continues with another target."""
        known = (
            [f"meta mark set {_KEY} map @flows meta mark {render_set(alive)} goto record"] if alive else []
        )
        return (
            # Only the first fragment has the ports. Any `ct` expression enables the kernel's reassembly.
            render_chain("reassembly", ["ct state new return"])
            + render_chain("record", [f"update @flows {_RECORD}", "goto send"])
            + render_chain("find", [*known, f"delete @flows {_RECORD}", "jump choose", "goto record"])
        )

    async def install(self, table: Table, body: str, flows: Collection[Flow]) -> None:
        """Replace the table with `body` and the flows, in one transaction."""
        elements = await asyncio.to_thread(_render_elements, flows)
        await table.replace(body, f"add element ip {table.name} flows {elements}\n" if flows else "")

    def list_flows(self, table: Table) -> Listing:
        """Read the flows that their clients have not closed. Blocks."""
        listing, protocol = Listing([], [], {}), self.protocol_number
        for key, mark, _ in table.read_elements("flows"):
            if any(mark):
                remote, remote_port, local, local_port = _PACKED_KEY.unpack(key)
                listing.open.append(Flow(protocol, local, local_port, remote, remote_port, _address(mark)))
        for mark, _, packets in table.read_elements("totals"):
            listing.totals[Target(socket.inet_ntoa(_address(mark)))] = packets
        return listing

    def evict(self, flows: Collection[Flow]) -> None:
        """Do nothing, because the rules end each of these flows at its next packet."""


def _render_send(addresses: Sequence[str], device: str) -> str:
    """Return the chains that send a packet to its target, without the mark, which others would interpret."""
    # An update deletes no chain, so chains that were named after addresses would accumulate.
    chains = {f"target_{index}": address for index, address in enumerate(addresses)}
    verdicts = render_set(f"{_mark(address)} : goto {name}" for name, address in chains.items())
    dispatch = [f"meta mark vmap {verdicts}"] if chains else []
    return "".join(
        render_chain(name, [f"meta mark set 0 dup to {address}{device} drop"])
        for name, address in chains.items()
    ) + render_chain("send", [*dispatch, _DELIVER_LOCALLY])


def _render_map(name: str, timeout: str) -> str:
    return (
        f"map {name} {{ type ipv4_addr . inet_service . ipv4_addr . inet_service : mark; "
        f"flags dynamic, timeout; timeout {timeout}; size {_MAP_SIZE}; }}\n"
    )


def _render_elements(flows: Collection[Flow]) -> str:
    dotted = socket.inet_ntoa
    targets = {  # A key that occurred twice would fail the transaction.
        f"{dotted(flow.remote)} . {flow.remote_port} . {dotted(flow.local)} . {flow.local_port}": flow.target
        for flow in flows
    }
    return render_set(f"{key} : {int.from_bytes(target)}" for key, target in targets.items())


def _mark(address: str) -> int:
    return int.from_bytes(socket.inet_aton(address))


def _address(mark: bytes) -> bytes:
    return int.from_bytes(mark, sys.byteorder).to_bytes(4)
