"""Records in a forwarding table whether any TCP handshake has succeeded since the table was opened.

HAProxy's health checks do not pass the forwarding rules, so they succeed even if a firewall or a missing
route loses every forwarded packet. A client sends a packet without SYN only after it has had a reply, so the
client's half of a connection is enough evidence in every mode. After the first such packet, the rules cost
one lookup.
"""

from typing import Literal

from recovery_kits.haproxy.forwarding.nftables import Table, render_chain

Handshakes = Literal["none", "unanswered", "answered"]
_KEY = "ip saddr . tcp sport"
_SETS = (
    "set attempted { type ipv4_addr . inet_service; flags dynamic, timeout; timeout 1m; size 4096; }\n"
    "set answered { type inet_proto; flags dynamic; size 1; }\n"
)


def render_handshake_watch(from_client: str, *, has_targets: bool) -> str:
    """Return the sets and the chain that watch the packets which match the expression `from_client`."""
    rules = [
        "meta l4proto @answered accept",
        'iifname "lo" accept',  # This node's own clients are not forwarded.
        f"{from_client} tcp flags & syn == syn add @attempted {{ {_KEY} }} accept",
        f"{from_client} {_KEY} @attempted add @answered {{ meta l4proto }}",
    ]
    # Without a target, this node's own socket answers.
    return _SETS + render_chain(
        "handshakes", rules if has_targets else [], "filter hook prerouting priority -310"
    )


def read_handshakes(table: Table) -> Handshakes:
    """Return the best result of a handshake. An unanswered one is forgotten after a minute. Blocks."""
    has_attempt = any(table.read_elements("attempted"))  # An answer is recorded after its attempt.
    return "answered" if any(table.read_elements("answered")) else "unanswered" if has_attempt else "none"
