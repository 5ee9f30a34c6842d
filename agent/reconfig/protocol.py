"""The decisions of the configuration change protocol, as pure functions and one state machine.

docs/development/protocol.md specifies the protocol. `apply` is the coordinator, and `participant` executes
its requests.

Invariants:
- A node takes part in one change at a time, and commits only the attempt for which it is prepared.
- A node gives up a version, cluster-wide or from its own file, only for a version that descends from it,
  unless an operator asks to overwrite it.
- A change is reported as rejected only if no node has activated it and no node still can, or if a later
  change has cancelled it on a node that was waiting to restart for it.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import Enum

import msgspec

from agent.core.text.phrases import Phrase, message
from agent.runtime.request_status import Status

RESERVATION_TIMEOUT_S = 60.0  # A prepared node becomes idle after this time without a coordinator's request.
MAX_ANCESTORS = 100


class State(Enum):
    """The state of one change on one node. The values are the wire format."""

    IDLE = "idle"
    PREPARED = "prepared"
    COMMITTING = "committing"
    AWAITING_RESTART = "awaiting-restart"
    ACTIVE = "active"
    REJECTED = "rejected"
    CANCELLED = "cancelled"  # A change with another text replaced this one while it awaited a restart.
    UNKNOWN = "unknown"  # The node did not respond, or has not loaded its history yet.


class Lineage(msgspec.Struct, frozen=True, kw_only=True):
    """A node's latest configuration version, which may await a restart, and the versions that led to it."""

    number: int = 0
    node: str = ""  # the node that created the version
    digest: str = ""
    content: str = ""  # the digest together with the order of tables; see `Config.content`
    text_digest: str = ""
    applied: str = ""  # the id of the latest cluster-wide version, or "" if there is none
    known: tuple[str, ...] = ()  # the ids of that version and of its ancestors
    # The content of that version (or of the first version, if there is none) and of each later file edit
    recent: tuple[str, ...] = ()
    earlier: tuple[str, ...] = ()  # the digests of all earlier versions

    @property
    def is_file_edit(self) -> bool:
        """Return whether the latest version came from the node's own file."""
        return not self.applied or self.content != self.recent[0]

    def includes_applied(self, other: Lineage) -> bool:
        """Return whether this lineage descends from the latest cluster-wide version of `other`."""
        return not other.applied or other.applied in self.known or other.recent[0] in self.recent

    def includes_edit(self, other: Lineage) -> bool:
        """Return whether this lineage has, or once had, what the latest file edit of `other` contains."""
        is_older = other.number < self.number and other.digest in self.earlier
        return not other.is_file_edit or other.content in self.recent or is_older


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """The version on which a change is based."""

    lineage: Lineage  # the coordinator's
    text_digest: str  # of the new text


def check_base(base: Base, local: Lineage) -> Phrase | None:
    """Return the reason why a change would undo a version of a participant, or None if it would not."""
    if local.text_digest == base.text_digest or local.content == base.lineage.content:
        return None
    if not base.lineage.includes_applied(local):
        return message("apply-behind", number=local.number)
    if not base.lineage.includes_edit(local):
        return message("apply-behind-edit", number=local.number)
    return None


def may_catch_up(local: Lineage, peer: Lineage) -> bool:
    """Return whether a node may adopt the latest version of a peer without losing a version of its own."""
    if peer.is_file_edit or peer.applied in local.known:
        return False
    if local.content == peer.content and local.is_file_edit:
        return local.number <= peer.number  # Only the version's number and origin are missing.
    return local.number < peer.number and peer.includes_applied(local) and peer.includes_edit(local)


def merge_ancestors(known: Iterable[Iterable[str]]) -> tuple[str, ...]:
    """Return the `MAX_ANCESTORS` version ids with the highest numbers, in ascending order."""
    ids = {change for changes in known for change in changes}
    return tuple(sorted(ids, key=lambda change: (number_of(change), change))[-MAX_ANCESTORS:])


def version_id(number: int, text_digest: str) -> str:
    """Return the id of a cluster-wide version, which also identifies the change that creates it."""
    return f"{number}-{text_digest}"


def number_of(change: str) -> int:
    """Return the version number in a version id."""
    return int(change.partition("-")[0])


def has_same_text(change: str, other: str) -> bool:
    """Return whether two version ids belong to the same text."""
    return change.partition("-")[2] == other.partition("-")[2]


def outcome(states: Collection[State], *, has_quorum: bool, is_complete: bool) -> Status:
    """Return the result of a change, given its state on the nodes that were queried.

    `has_quorum` means that these nodes may change the configuration without the others. `is_complete` means
    that they include every node to which the commit may have been sent.
    """
    if State.CANCELLED in states:  # That node will never activate the change, so it cannot be applied.
        return Status.REJECTED
    if has_quorum and all(state is State.ACTIVE for state in states):
        return Status.DONE
    if is_complete and all(state in {State.IDLE, State.REJECTED} for state in states):
        return Status.REJECTED
    return Status.PENDING


@dataclass(frozen=True)
class Participation:
    """A node's part in the latest change that reached it. It is not stored, so a restarted node is idle."""

    state: State = State.IDLE
    coordinator: str = ""
    attempt: str = ""  # a random id of one run of the protocol
    expires_s: float = 0.0
    change: str = ""  # the id of the version, known from the commit on

    def state_at(self, now_s: float) -> State:
        """Return the state, taking into account that a reservation expires."""
        return State.IDLE if self.state is State.PREPARED and now_s >= self.expires_s else self.state

    def is_busy(self, now_s: float) -> bool:
        """Return whether the node is reserved for a change or is committing one."""
        return self.state_at(now_s) in {State.PREPARED, State.COMMITTING}

    def prepare(self, coordinator: str, attempt: str, now_s: float) -> Participation | None:
        """Reserve the node, or return None if it is busy. A coordinator may replace its own reservation."""
        if self.is_busy(now_s) and (self.state, self.coordinator) != (State.PREPARED, coordinator):
            return None
        return Participation(State.PREPARED, coordinator, attempt, now_s + RESERVATION_TIMEOUT_S)

    def renew(self, coordinator: str, attempt: str, now_s: float) -> Participation:
        """Extend the reservation if it belongs to this attempt and has not expired."""
        if not self._is_prepared(coordinator, attempt, now_s):
            return self
        return replace(self, expires_s=now_s + RESERVATION_TIMEOUT_S)

    def release(self, coordinator: str, attempt: str, now_s: float) -> Participation:
        """End the reservation if it belongs to this attempt."""
        return Participation() if self._is_prepared(coordinator, attempt, now_s) else self

    def commit(self, coordinator: str, attempt: str, change: str, now_s: float) -> Participation | None:
        """Start to commit, or return None if the node is not prepared for this attempt."""
        if not self._is_prepared(coordinator, attempt, now_s):
            return None
        return replace(self, state=State.COMMITTING, change=change)

    def finish(self, status: Status) -> Participation:
        """End the commit. The version history shows whether an accepted change is active yet."""
        return replace(self, state=State.REJECTED if status is Status.REJECTED else State.IDLE)

    def _is_prepared(self, coordinator: str, attempt: str, now_s: float) -> bool:
        return (self.state_at(now_s), self.coordinator, self.attempt) == (
            State.PREPARED,
            coordinator,
            attempt,
        )
