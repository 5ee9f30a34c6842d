"""What people see of comm paths and of peers' agents."""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.ids import PathId
from agent.core.vocabulary import FIRST


@dataclass(frozen=True, kw_only=True)
class PathStats:
    """One comm path to one peer, for people to look at."""

    name: PathId
    priority: int
    local: str
    remote: str
    rtt_ms: float | None  # of the newest heartbeat that counted
    loss_percent: float | None  # of the last hundred


@dataclass(frozen=True, kw_only=True)
class PeerInfo:
    """What a peer says of its own agent."""

    version: str
    config_digest: str
    incarnation: int
    keys: tuple[bytes, ...]  # ids of the cluster keys that it holds; the first seals
    vocabulary: int = FIRST  # that it speaks
