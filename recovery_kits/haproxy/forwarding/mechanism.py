"""The interface of a forwarding mode, which defines the rules and the kernel's record of each flow."""

import socket
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.forwarding.buckets import Target, Targets
from recovery_kits.haproxy.forwarding.handshakes import render_handshake_watch
from recovery_kits.haproxy.forwarding.nftables import Table, render_chain, render_set
from recovery_kits.sdk.flows import Flow

# The priority of a packet that a forwarding table has dealt with. Unlike a mark, it means nothing to other
# programs before the packet is routed, and routing overwrites it.
CLAIMED = "6b61:0"


class Listing(NamedTuple):
    """The state of the forwarded flows in the kernel."""

    open: list[Flow]
    ended: list[Flow]  # The flows that are closed or not yet established, but that still have a record.
    totals: dict[Target, int]  # The number of flows that each target has received from this node.


@dataclass(frozen=True)
class Mechanism(ABC):
    """A way to forward the packets for the endpoints in `listen`. Methods raise OSError on failure."""

    kernel_modules: ClassVar[str]
    translates: ClassVar[bool]

    listen: Sequence[HostPort]
    protocol: str = "tcp"
    client_mask: int | None = None  # See `render_choice`.

    @abstractmethod
    def render(self, targets: Targets) -> str:
        """Return the body of the owner's table. If no target has a weight, local sockets get new clients."""

    @abstractmethod
    async def install(self, table: Table, body: str, flows: Collection[Flow]) -> None:
        """Replace the table with `body`, and give the kernel a record of each flow."""

    @abstractmethod
    def list_flows(self, table: Table) -> Listing:
        """Read the flows from the kernel. Blocks."""

    @abstractmethod
    def evict(self, flows: Collection[Flow]) -> None:
        """Stop forwarding flows whose target has died. Blocks."""

    def render_loop_guard(self) -> str:
        """Return the chain that drops packets which arrive while the virtual address is not on this node.

        The node would send them back to the router, which would return them until their TTL expires.
        """
        same_device = render_set(f"{index} . {index}" for index, _ in socket.if_nameindex())
        rule = f"ip daddr {self.addresses} meta iif . meta oif {same_device} drop"
        return render_chain("loop_guard", [rule], "filter hook forward priority filter")

    def render_claim(self) -> str:
        """Return the chain that shows the hold table (see `hold`) that this table exists."""
        rule = f"{self.from_client} meta priority set {CLAIMED}"
        return render_chain("claim", [rule], "filter hook input priority -12")

    def render_handshake_watch(self, targets: Targets) -> str:
        """Return the rules that record whether forwarding works. A UDP service need not answer."""
        if self.protocol != "tcp":
            return ""
        return render_handshake_watch(self.from_client, has_targets=any(targets.values()))

    @property
    def protocol_number(self) -> int:
        """Return the IP protocol number of the forwarded packets."""
        return int(socket.IPPROTO_TCP if self.protocol == "tcp" else socket.IPPROTO_UDP)

    @property
    def endpoints(self) -> set[tuple[bytes, int]]:
        """Return the packed address and the port of each endpoint."""
        return {(socket.inet_aton(endpoint.host), endpoint.port) for endpoint in self.listen}

    @property
    def addresses(self) -> str:
        """Return the virtual addresses as an nftables set."""
        return render_set(endpoint.host for endpoint in self.listen)

    @property
    def from_client(self) -> str:
        """Return the nftables expression that matches a packet to one of the endpoints."""
        endpoints = render_set(f"{endpoint.host} . {endpoint.port}" for endpoint in self.listen)
        return f"ip daddr . {self.protocol} dport {endpoints}"


def target_of(flow: Flow) -> Target:
    """Return the target to which a flow is forwarded."""
    return Target(socket.inet_ntoa(flow.target), flow.target_port)
