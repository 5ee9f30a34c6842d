"""Counters of the comm layer, and the reports about comm paths and peers' agents.

Dropped datagrams are counted instead of logged, so that a flood cannot fill a disk.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from enum import Enum

from agent.comm.wire import DropReason
from agent.core.ids import PathId
from agent.core.protocol_version import FIRST


class CommTrouble(Enum):
    """What else, beside `DropReason`, is counted under `dropped`: the whole list."""

    SEND_FAILED = "send-failed"  # the kernel refused a heartbeat: no route, no address, a firewall
    RECEIVE_FAILED = "receive-failed"
    QUEUE_FULL = "queue-full"  # a message, because too many wait for that peer
    NO_PATH = "no-path"  # a message, because no comm path to that peer is up
    UNDELIVERED = "undelivered"  # a message that nobody acknowledged in time
    UNREADABLE = "unreadable"  # a message or report of another version of the agent
    TOO_LONG = "too-long"  # a message or report above a frame's limit
    STRANGER = "stranger"  # a connection from an address that isn't a peer's
    CROWD = "crowd"  # a connection that hadn't proven itself, for a newer one from the same address
    HANDSHAKE = "handshake"  # a connection that didn't prove itself in time


@dataclass(frozen=True, kw_only=True)
class CommCounters:
    """Heartbeats, and what was dropped by reason, since this agent started."""

    heartbeats_sent: int
    heartbeats_heard: int  # those that counted
    dropped: dict[str, int]


class Tally:
    """Counts them."""

    def __init__(self) -> None:
        self.sent = self.heard = 0
        self._dropped: Counter[DropReason | CommTrouble] = Counter()

    def drop(self, why: DropReason | CommTrouble) -> None:
        """One more dropped."""
        self._dropped[why] += 1

    def counters(self) -> CommCounters:
        """The figures so far."""
        dropped = {why.value: count for why, count in self._dropped.items()}
        return CommCounters(heartbeats_sent=self.sent, heartbeats_heard=self.heard, dropped=dropped)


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
