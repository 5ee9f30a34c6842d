"""Forwarding by NAT. The source becomes the virtual address, so that the replies follow a failover."""

import asyncio
import socket
from collections.abc import Collection

from recovery_kits.haproxy.forwarding import conntrack
from recovery_kits.haproxy.forwarding.buckets import Target, Targets, render_choice
from recovery_kits.haproxy.forwarding.mechanism import CLAIMED, Listing, Mechanism
from recovery_kits.haproxy.forwarding.nftables import Table, enable_ip_forwarding, render_chain, render_set
from recovery_kits.sdk.flows import Flow


class AddressTranslation(Mechanism):
    """The mode `nat`, whose flows are entries of the kernel's connection tracking."""

    kernel_modules = "nf_tables, nf_conntrack_netlink, nft_chain_nat, nft_ct, nft_hash and nft_nat"
    translates = True

    def render(self, targets: Targets) -> str:
        """Return the rules that translate both addresses of each new flow."""
        protocol, choice = self.protocol, render_choice(targets, self.client_mask, _render_target)
        to_target = [f"meta l4proto {protocol} {self.from_client} dnat ip addr . port to {choice}"]
        from_address = [
            f"meta l4proto {protocol} ct status dnat ct original ip daddr {endpoint.host} "
            f"ct original proto-dst {endpoint.port} {action}"
            for endpoint in self.listen
            for action in (
                f"update @totals {{ ip daddr . {protocol} dport counter }}",
                f"snat to {endpoint.host}",
            )
        ]
        # A packet that is not translated would reach this node's own stack, which would answer with a reset.
        # That applies to a delayed segment, and to a target that speaks first on a flow that was in no list.
        strays = [f"{self.from_client} ct state invalid drop"]
        replies = list[str]()
        if targets:
            from_target = f"ip saddr . {protocol} sport {render_set(map(_render_target, targets))}"
            strays.append(f"ip daddr {self.addresses} {from_target} ct state new,invalid drop")
            # A client's source port may be the port of another load balancer, which must not take the reply.
            replies.append(f"ip daddr {self.addresses} {from_target} meta priority set {CLAIMED}")
        # HAProxy serves this node's own TCP clients.
        local_clients = ["jump choose"] if protocol == "udp" else []
        # The priorities precede those of other programs, whose masquerading would use the node's own address.
        return (
            "set totals { type ipv4_addr . inet_service; flags dynamic, timeout; timeout 7d; size 65535; }\n"
            + render_chain("choose", to_target if choice else [])
            + render_chain("clients", ["jump choose"], "nat hook prerouting priority -110")
            + render_chain("local_clients", local_clients, "nat hook output priority -110")
            + render_chain("remote_targets", from_address, "nat hook postrouting priority 90")
            + render_chain("local_targets", from_address, "nat hook input priority 90")
            + render_chain("strays", strays, "filter hook input priority -10")
            + render_chain("replies", replies, "filter hook prerouting priority -320")
            + self.render_claim()
            + self.render_handshake_watch(targets)
            + self.render_loop_guard()
        )

    async def install(self, table: Table, body: str, flows: Collection[Flow]) -> None:
        """Replace the table with `body`, and create the entries that the kernel does not have yet."""
        await table.replace(body)
        await asyncio.to_thread(enable_ip_forwarding)
        await asyncio.to_thread(lambda: conntrack.create_entries(set(flows) - self.list_entries().keys()))

    def list_flows(self, table: Table) -> Listing:
        """Read the flows from connection tracking. Blocks."""
        listing = Listing([], [], {})
        for flow, is_open in self.list_entries().items():
            (listing.open if is_open else listing.ended).append(flow)
        for key, _, packets in table.read_elements("totals"):
            listing.totals[Target(socket.inet_ntoa(key[:4]), int.from_bytes(key[4:6]))] = packets
        return listing

    def evict(self, flows: Collection[Flow]) -> None:
        """Delete the flows' entries, so that their next packets select another target. Blocks."""
        conntrack.delete_entries(flows)

    def list_entries(self) -> dict[Flow, bool]:
        """Return each flow of the endpoints, and whether it is open. Blocks."""
        return conntrack.list_entries(self.protocol_number, self.endpoints)


def _render_target(target: Target) -> str:
    return f"{target.address} . {target.port}"
