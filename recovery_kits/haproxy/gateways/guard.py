"""The nftables table that every gateway has: it protects the tunnel, and keeps a standby passive."""

from collections.abc import Collection

from agent.config.toml.host_port import HostPort
from agent.plan.pools.gateways import TUNNEL_PORT
from recovery_kits.haproxy.forwarding.nftables import render_chain, render_set
from recovery_kits.haproxy.gateways.tunnel import Tunnel


def render_guard(
    tunnel: Tunnel, nodes: Collection[str], listen: Collection[HostPort], *, is_owner: bool
) -> str:
    """Return the body of the table. `nodes` has the address of each gateway."""
    addresses = render_set(endpoint.host for endpoint in listen)
    endpoints = render_set(f"{endpoint.host} . {endpoint.port}" for endpoint in listen)
    from_tunnel = [
        f"ip daddr . tcp dport {endpoints} accept",
        f"ip daddr {addresses} icmp type destination-unreachable accept",
        # The routing rules know no ports, so one tunnel carries the replies of all balancers on an address.
        f"ip saddr {addresses} meta l4proto tcp fib daddr type local accept",
        # Unlike routing, `dup` needs neither ip_forward nor a rule in the host's forward chain. A former
        # owner still relays the replies of gateways that have not learned of the move.
        f"ip saddr {addresses} meta l4proto tcp dup to ip daddr",
        "drop",
    ]
    arriving = [
        f'iifname "{tunnel.device}" goto tunneled',
        # A standby that has the address for a moment would reset the connections of the other gateways.
        *([] if is_owner else [f"ip daddr . tcp dport {endpoints} fib daddr type local drop"]),
    ]
    # The input hook sees a datagram after its reassembly. Bits 96 to 119 are the VXLAN ID.
    strangers = f"udp dport {TUNNEL_PORT} @th,96,24 {tunnel.id} ip saddr != {render_set(nodes)} drop"
    return (
        render_chain("tunneled", from_tunnel)
        + render_chain("arriving", arriving, "filter hook prerouting priority raw - 1")
        + render_chain("strangers", [strangers], "filter hook input priority filter")
    )
