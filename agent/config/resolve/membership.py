"""The identity of a configuration's voters, and checks of whether a rolling restart can apply a change.

The core decides whether the set of voters may change (`agent.core.authority.membership_change`). This module
checks the settings that the core does not: addresses, and heartbeat timings that are incompatible between old
and new agents.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import assert_never

from agent.config.model import Config
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters, S3Parameters
from agent.config.toml.reader import Table
from agent.core.enums import Quorum

MIN_HEARTBEATS = 2  # The minimum number of a peer's heartbeats that must fit into `dead_after`.


def voter_identity(
    nodes: Sequence[str],
    replaced: Sequence[str],
    arbiter: ArbiterParameters | None,
    region: str | None,
    *,
    former: ArbiterParameters | None = None,
) -> str:
    """Return the voter identity: 12 hex digits that identify the voting hosts and the arbiter.

    `region` is the region of [aws]. Agents store and compare the identity, and an agent that computes a
    different identity cannot vote with its peers. The hashed text must therefore never change.
    """
    described = "None" if arbiter is None else _identity_text(arbiter, arbiter.region)
    text = f"({sorted(nodes)!r}, {sorted(replaced)!r}, {described}, {implied_region(arbiter, region)!r})"
    return _digest(text if former is None else f"{text} {arbiter_identity(former, region)}")


def arbiter_identity(arbiter: ArbiterParameters, region: str | None) -> str:
    """Return the hash that identifies an arbiter, regardless of whether [arbiter] or [aws] sets its
    region.
    """
    return _digest(_identity_text(arbiter, arbiter.region or region))


def _identity_text(arbiter: ArbiterParameters, region: str | None) -> str:
    """Return the text that is hashed to identify an arbiter.

    The literals are a stored format, so they must not change even if the classes are renamed.
    """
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
    """Return the [aws] `region` if the arbiter inherits it, otherwise None.

    An inherited region is part of the arbiter's identity, because changing it selects a different arbiter.
    """
    return region if arbiter is not None and arbiter.region is None else None


def rolling_restart_blockers(before: Config, after: Config) -> Iterator[str]:
    """Yield the reasons why a rolling restart cannot change the configuration from `before` to `after`.

    During a rolling restart, nodes with the old and the new configuration must be able to work together.
    """
    old, new = before.cluster, after.cluster
    if old.quorum is not new.quorum:
        yield "cluster.quorum can be changed only while every hierarchy is out of service"
    if old.name != new.name:
        yield "cluster.name can be changed only while every hierarchy is out of service"
    for receiver, sender in ((old.heartbeat, new.heartbeat), (new.heartbeat, old.heartbeat)):
        if receiver.dead_after_ms < MIN_HEARTBEATS * sender.interval_ms:
            yield (
                "cluster.dead_after would be too short for the heartbeat_interval that other nodes use "
                "during the rolling restart. Make the change in two steps: first apply the shorter "
                "heartbeat_interval together with the longer dead_after."
            )
    yield from _connectivity_blockers(before, after)


def _connectivity_blockers(before: Config, after: Config) -> Iterator[str]:
    """Yield the reasons why nodes would lose contact with each other during a rolling restart.

    Every pair of nodes that stays in the cluster needs a comm path whose name, port and addresses are the
    same in both configurations.
    """
    replaced = Counter(after.cluster.replaced) - Counter(before.cluster.replaced)
    staying = [node for node in before.cluster.nodes if node in after.cluster.nodes and not replaced[node]]
    unchanged = dict[str, set[str]]()  # For each node, the comm paths on which its endpoint stays the same.
    for node in staying:
        old_paths, new_paths = (
            {path.name: (path.port, path.addresses[node]) for path in config.paths if node in path.addresses}
            for config in (before, after)
        )
        if set(old_paths.values()).isdisjoint(new_paths.values()):
            yield (
                f"the address or port of {node} would change on every comm path at once. "
                "If a new host replaces the node, run `kage "
                f"node replace {node}`. Otherwise, change one comm path at a time."
            )
        else:
            unchanged[node] = {name for name in old_paths if old_paths[name] == new_paths.get(name)}
    if disconnected := next(
        (pair for pair in combinations(unchanged, 2) if not unchanged[pair[0]] & unchanged[pair[1]]), None
    ):
        yield (
            f"{' and '.join(disconnected)} would lose contact during the change, because no comm path "
            "between them keeps its name, port and addresses. Change one comm path at a time."
        )


def was_forced(document: Table) -> bool:
    """Return whether `kage quorum force` has shrunk the cluster, which may then have one or two votes."""
    table = document.get("cluster")
    return isinstance(table, dict) and bool(table.get("forced")) and table.get("quorum") != Quorum.NONE.value
