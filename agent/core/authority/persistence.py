"""Tracking of the asynchronous disk writes that persist a node's votes, registers and other durable state.

Invariants:
- Each write is a complete snapshot of the durable state, so a newer write supersedes an older one.
- A failed write is retried every second, because the unsaved state may include a release or a failure.
"""

from __future__ import annotations

from collections.abc import Callable

from agent.core.deadlines import Deadlines
from agent.core.effects import Durable, Effect, Kind, Persist, Severity, notify
from agent.core.ids import Instant, later
from agent.core.phrases import Phrase, say
from agent.core.state import OwnershipLife

RETRY_MS = 1_000


class Ledger:
    """Issues numbered snapshots of the durable state and tracks which of them have reached the disk."""

    def __init__(self, life: OwnershipLife, contents: Callable[[], Durable], deadlines: Deadlines) -> None:
        self._life, self._contents, self._deadlines = life, contents, deadlines

    @property
    def failed(self) -> str:
        """Return the error of the last failed disk write, or "" if the store currently works."""
        return self._life.store_failed

    @property
    def next_serial(self) -> int:
        """Return the serial number that the next disk write will have."""
        return self._life.serial + 1

    @property
    def is_idle(self) -> bool:
        """Return whether the newest snapshot is on disk."""
        return self._life.durable_serial == self._life.serial

    @property
    def has_begun(self) -> bool:
        """Return whether this run of the agent has issued any disk write."""
        return self._life.serial > 0

    def holds(self, serial: int) -> bool:
        """Return whether the snapshot with this serial number, or a newer one, is on disk."""
        return serial <= self._life.durable_serial

    def record(self) -> Persist:
        """Return an effect that writes a snapshot of the durable state under the next serial number."""
        self._life.serial += 1
        return Persist(self._life.serial, self._contents())

    def retry(self, at: Instant) -> list[Effect]:
        """Issue a new disk write if the last one failed and the retry interval has elapsed."""
        if not self.failed or not self._deadlines.passed(self._life.store_retry_at, at):
            return []
        self._life.store_retry_at = later(at, RETRY_MS)
        return [self.record()]

    def persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Record that snapshot `serial` is on disk, and emit a recovery notice if the store had failed."""
        self._life.durable_serial = max(self._life.durable_serial, serial)
        if not self.failed:
            return []
        self._life.store_failed = ""
        return [notify(at, Kind.STORE_MENDED, Severity.INFO, say("store-works"))]

    def persist_failed(self, why: str, says: Phrase, at: Instant) -> list[Effect]:
        """Record a failed disk write, schedule a retry, and raise an alarm on the first failure."""
        already_failed, self._life.store_failed = bool(self.failed), why
        self._life.store_retry_at = later(at, RETRY_MS)
        return [] if already_failed else [notify(at, Kind.STORE_FAILED, Severity.ALARM, says)]

    def is_newest(self, serial: int) -> bool:
        """Return whether `serial` is the most recently issued disk write."""
        return serial == self._life.serial
