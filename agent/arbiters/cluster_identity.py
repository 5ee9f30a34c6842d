"""Two clusters of one name at one arbiter take each other's votes. The mark that each leaves there shows it.

    {"kagemusha": "written by kage check",
     "newest": {"keys": ["5e6f7a8b"], "nodes": {"db-01": ["10.0.3.4"]}}, "before": null, "turns": 0}

An agent that finds another cluster's mark puts its own there, and keeps the other one beside it as `before`.
If that cluster still runs, it does the same: two such turns prove that both run. A cluster that is gone takes
no turn. Its mark goes once nothing has changed there for some looks.

Keeps: nothing is decided by a mark; people are told. Marks hold no secret: key ids are on the wire, too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from agent.config.model import Config
from agent.core.phrases import Phrase, say

BOTH_RUN = 2  # turns


class ClusterMark(msgspec.Struct, frozen=True):
    """What tells a cluster from another one of the same name."""

    keys: tuple[str, ...]  # ids of the cluster keys, the one that seals first
    nodes: Mapping[str, tuple[str, ...]]  # each one's addresses on the comm paths

    def __str__(self) -> str:
        return ", ".join(f"{node} ({', '.join(its[:1])})" for node, its in self.nodes.items())

    def is_same_cluster(self, other: ClusterMark) -> bool:
        """Keys are rotated and nodes replaced, but never all at once while the cluster runs."""
        return not set(self.keys).isdisjoint(other.keys) and self.has_node_of(other)

    def has_node_of(self, other: ClusterMark) -> bool:
        """One of the same name, with one of its addresses."""
        return any(not set(its).isdisjoint(other.nodes.get(node, ())) for node, its in self.nodes.items())


class Marks(msgspec.Struct, frozen=True):
    """What lies beside the votes. A first release writes no mark, and leaves those of others."""

    kagemusha: str = "written by kage check"
    newest: ClusterMark | None = None
    before: ClusterMark | None = None  # another cluster's, which the newest replaced
    turns: int = 0  # how often one cluster replaced another's

    def after_look_of(self, mine: ClusterMark, *, settled: bool) -> Marks:
        """What should be there now; `settled`: nothing has changed for some looks."""
        if self.newest is None:
            return Marks(newest=mine)
        if not mine.is_same_cluster(self.newest):
            return Marks(newest=mine, before=self.newest, turns=self.turns + 1)
        kept = replace(self, before=None, turns=0) if settled else self
        is_current = mine.keys[0] in self.newest.keys and mine.nodes == self.newest.nodes
        return kept if is_current else replace(kept, newest=mine)


@dataclass(frozen=True)
class Namesake:
    """Another cluster of this one's name, at the same arbiter."""

    name: str
    mine: ClusterMark
    its: ClusterMark
    runs: bool  # certainly; else it was there, and may be gone

    @property
    def warning(self) -> Phrase:
        """The problem, and its remedy."""
        return say("clauses", clauses=[self.problem, self.remedy])

    @property
    def problem(self) -> Phrase:
        """For people."""
        its, mine = str(self.its), str(self.mine)
        return say("namesake-runs" if self.runs else "namesake-was", name=self.name, its=its, mine=mine)

    @property
    def remedy(self) -> Phrase:
        """What to do about it."""
        return say("compare-keys" if self.its.has_node_of(self.mine) else "rename-cluster")


def mark_of(config: Config, key_ids: Sequence[bytes]) -> ClusterMark:
    """This cluster's."""
    nodes = {
        str(node): tuple(str(path.addresses[node]) for path in config.paths if node in path.addresses)
        for node in config.cluster.nodes
    }
    return ClusterMark(tuple(each.hex() for each in key_ids), nodes)


def namesake(name: str, mine: ClusterMark, marks: Marks) -> Namesake | None:
    """The cluster of the same name that left a mark, if one did."""
    for its in (marks.newest, marks.before):
        if its is not None and not mine.is_same_cluster(its):
            return Namesake(name, mine, its, runs=marks.turns >= BOTH_RUN)
    return None


def encode_marks(marks: Marks) -> bytes:
    """As they are stored."""
    return msgspec.json.encode(marks)


def decode_marks(content: bytes) -> Marks:
    """What can't be read is no mark: it is replaced."""
    try:
        return msgspec.json.decode(content, type=Marks)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return Marks()
