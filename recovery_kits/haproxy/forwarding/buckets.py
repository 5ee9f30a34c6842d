"""Maps clients to hash buckets, and buckets to targets by weighted rendezvous hashing.

Invariants:
- Every node and every release computes the same mapping. A new owner therefore finds the target of a
  connection that is in no replicated list.
- Adding or removing a target moves only the buckets that it gains or loses.
"""

import hashlib
import math
import struct
from collections.abc import Callable, Mapping
from ipaddress import IPv4Network
from typing import NamedTuple

BUCKETS = 1_024
_SEED = 0x6B616765
_DRAWS = struct.Struct(f"!{BUCKETS}I")


class Target(NamedTuple):
    """A host to which packets are forwarded. The port is 0 unless the packets are translated."""

    address: str
    port: int = 0


# The weight of each live target. A target with the weight 0 keeps its flows, but receives no new ones.
Targets = Mapping[Target, int]


def assign_buckets(targets: Targets) -> list[Target]:
    """Return the target of each bucket, or [] if no target has a weight."""
    scores, winners = [0.0] * BUCKETS, dict[int, Target]()
    for target, weight in sorted(targets.items()):
        digest = hashlib.shake_128(f"{target.address}:{target.port}".encode()).digest(_DRAWS.size)
        for bucket, draw in enumerate(_DRAWS.unpack(digest)):
            if (score := -weight / math.log((draw + 0.5) / 2**32)) > scores[bucket]:
                scores[bucket], winners[bucket] = score, target
    return list(winners.values())


def render_choice(targets: Targets, client_mask: int | None, render: Callable[[Target], str]) -> str:
    """Return the nftables expression that selects a packet's target, or "" if no target has a weight.

    With a `client_mask`, all connections from a network with that prefix length share a bucket.
    """
    elements = [f"{bucket} : {render(target)}" for bucket, target in enumerate(assign_buckets(targets))]
    key = (
        "ip saddr . th sport"
        if client_mask is None
        else f"ip saddr & {IPv4Network((0, client_mask)).netmask}"
    )
    return f"jhash {key} mod {BUCKETS} seed {_SEED} map {{ {', '.join(elements)} }}" if elements else ""
