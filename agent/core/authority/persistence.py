"""What of a node's authority must outlive its agent, and how much of that is on disk.

Keeps: each record holds everything as it is when it is made, so a newer one replaces an older one; a
store that failed is tried each second, because what it lacks may be a release or a failure.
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
    """Makes records and follows what becomes of them."""

    def __init__(self, life: OwnershipLife, contents: Callable[[], Durable], deadlines: Deadlines) -> None:
        self._life, self._contents, self._deadlines = life, contents, deadlines

    @property
    def failed(self) -> str:
        """Why the newest record isn't on disk and won't be; empty while all is well."""
        return self._life.store_failed

    @property
    def next_serial(self) -> int:
        """Of the next record."""
        return self._life.serial + 1

    @property
    def is_idle(self) -> bool:
        """Is the newest record on disk?"""
        return self._life.durable_serial == self._life.serial

    @property
    def has_begun(self) -> bool:
        """Was anything recorded in this life of the agent?"""
        return self._life.serial > 0

    def holds(self, serial: int) -> bool:
        """Is the record of that serial, or a newer one, on disk?"""
        return serial <= self._life.durable_serial

    def record(self) -> Persist:
        """Everything durable as it is now."""
        self._life.serial += 1
        return Persist(self._life.serial, self._contents())

    def retry(self, at: Instant) -> list[Effect]:
        """Try a store that failed again, now and then."""
        if not self.failed or not self._deadlines.passed(self._life.store_retry_at, at):
            return []
        self._life.store_retry_at = later(at, RETRY_MS)
        return [self.record()]

    def persisted(self, serial: int, at: Instant) -> list[Effect]:
        """The record of that serial is on disk."""
        self._life.durable_serial = max(self._life.durable_serial, serial)
        if not self.failed:
            return []
        self._life.store_failed = ""
        return [notify(at, Kind.STORE_MENDED, Severity.INFO, say("store-works"))]

    def persist_failed(self, why: str, says: Phrase, at: Instant) -> list[Effect]:
        """A record isn't on disk; people are told what this node can't do until it can be written."""
        known, self._life.store_failed = bool(self.failed), why
        self._life.store_retry_at = later(at, RETRY_MS)
        return [] if known else [notify(at, Kind.STORE_FAILED, Severity.ALARM, says)]

    def is_newest(self, serial: int) -> bool:
        """Or is a newer record on its way?"""
        return serial == self._life.serial
