"""Who votes by a configuration, and why agents that are restarted one by one couldn't take up another one.

The core decides about voters (`agent.core.authority.membership_change`); here is what it doesn't know:
addresses, and times that two nodes can't have beside each other.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import assert_never

from agent.config.model import Config
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters, S3Parameters

CLOSEST = 2  # heartbeats of another node within `dead_after`, at least


def mark(
    nodes: Sequence[str],
    replaced: Sequence[str],
    arbiter: ArbiterParameters | None,
    region: str | None,
    *,
    former: ArbiterParameters | None = None,
) -> str:
    """Return the voter identity: 12 hex digits that identify the voting machines and the arbiter.

    `region` is the region of [aws]. Agents store and compare the identity, and an agent that computes another
    one cannot vote with its peers. The hashed text must therefore never change.
    """
    described = "None" if arbiter is None else _identity_text(arbiter, arbiter.region)
    text = f"({sorted(nodes)!r}, {sorted(replaced)!r}, {described}, {implied_region(arbiter, region)!r})"
    return _digest(text if former is None else f"{text} {arbiter_mark(former, region)}")


def arbiter_mark(arbiter: ArbiterParameters, region: str | None) -> str:
    """Return the identity of an arbiter, which is the same whether [arbiter] or [aws] names its region."""
    return _digest(_identity_text(arbiter, arbiter.region or region))


def _identity_text(arbiter: ArbiterParameters, region: str | None) -> str:
    """Describe an arbiter for hashing. The literals are a stored format: keep them when renaming."""
    match arbiter:
        case DynamoDbParameters():
            return f"DynamoDbParameters(table={arbiter.table!r}, region={region!r})"
        case S3Parameters():
            return f"S3Parameters(bucket={arbiter.bucket!r}, prefix={arbiter.prefix!r}, region={region!r})"
        case _:
            assert_never(arbiter)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def implied_region(arbiter: ArbiterParameters | None, region: str | None) -> str | None:
    """Where an arbiter is that names no region of its own: in another one another arbiter is found."""
    return region if arbiter is not None and arbiter.region is None else None


def why_not_one_by_one(before: Config, after: Config) -> Iterator[str]:
    """Why nodes of which some go by the one and some by the other wouldn't work together."""
    old, new = before.cluster, after.cluster
    if old.quorum is not new.quorum:
        yield "cluster.quorum changes only while every hierarchy is out of service"
    if old.name != new.name:
        yield "cluster.name changes only while every hierarchy is out of service"
    for one, other in ((old.heartbeat, new.heartbeat), (new.heartbeat, old.heartbeat)):
        if one.dead_after_ms < CLOSEST * other.interval_ms:
            yield (
                "cluster.dead_after is too near the heartbeat_interval that others have meanwhile: apply "
                "the shorter heartbeat_interval first, with the longer dead_after"
            )
    yield from _why_unheard(before, after)


def _why_unheard(before: Config, after: Config) -> Iterator[str]:
    """Any two machines that stay need a comm path that is the same for both in both configurations."""
    replaced = Counter(after.cluster.replaced) - Counter(before.cluster.replaced)
    staying = [node for node in before.cluster.nodes if node in after.cluster.nodes and not replaced[node]]
    kept = dict[str, set[str]]()  # the paths on which each node stays where it is
    for node in staying:
        had, has = (
            {path.name: (path.port, path.addresses[node]) for path in each.paths if node in path.addresses}
            for each in (before, after)
        )
        if set(had.values()).isdisjoint(has.values()):
            yield (
                f"every address of {node} changes: if another machine takes its place, use kage node replace "
                f"{node}; else change one comm path at a time"
            )
        else:
            kept[node] = {name for name in had if had[name] == has.get(name)}
    if parted := next((pair for pair in combinations(kept, 2) if not kept[pair[0]] & kept[pair[1]]), None):
        yield (
            f"no comm path between {' and '.join(parted)} keeps its name and its addresses, so they wouldn't "
            "hear each other during the change: change one comm path at a time"
        )
