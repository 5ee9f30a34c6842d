"""Tracking of the asynchronous disk writes that persist a node's votes, registers and other durable state.

Invariants:
- Each write is a complete snapshot of the durable state, so a newer write supersedes an older one.
- A failed write is retried every second, because the unsaved state may include a release or a failure.
"""

from collections.abc import Callable

from agent.core.effects import DurableState, Effect, Kind, Persist, Severity, notify
from agent.core.ids import Instant, later
from agent.core.incremental.deadlines import Deadlines
from agent.core.state import OwnershipState
from agent.core.text.phrases import Phrase, message

RETRY_MS = 1_000
_PLACEHOLDER = DurableState()


class StoreTracker:
    """Issues numbered snapshots of the durable state and tracks which of them have reached the disk."""

    def __init__(
        self, state: OwnershipState, snapshot: Callable[[], DurableState], deadlines: Deadlines
    ) -> None:
        self._state, self._snapshot, self._deadlines = state, snapshot, deadlines

    @property
    def error(self) -> str:
        """Return the error of the last failed disk write, or "" if the store currently works."""
        return self._state.store_failed

    @property
    def next_serial(self) -> int:
        """Return the serial number that the next disk write will have."""
        return self._state.serial + 1

    @property
    def is_idle(self) -> bool:
        """Return whether the newest snapshot is on disk."""
        return self.is_durable(self._state.serial)

    @property
    def has_written(self) -> bool:
        """Return whether this run of the agent has issued any disk write."""
        return self._state.serial > 0

    def is_durable(self, serial: int) -> bool:
        """Return whether the snapshot with this serial number, or a newer one, is on disk."""
        if serial <= self._state.durable_serial:
            return True
        self._deadlines.reevaluate_on_write()
        return False

    def persist(self) -> Persist:
        """Request a disk write under the next serial number.

        The effect has no content yet. `Node.step` replaces all requests of a step with one `snapshot`.
        """
        self._state.serial += 1
        return Persist(self._state.serial, _PLACEHOLDER)

    def snapshot(self) -> Persist:
        """Return the effect that writes the current durable state, which fulfils all requests so far."""
        return Persist(self._state.serial, self._snapshot())

    def retry(self, at: Instant) -> list[Effect]:
        """Issue a new disk write if the last one failed and the retry interval has elapsed."""
        if not self.error or not self._deadlines.passed(self._state.store_retry_at, at):
            return []
        self._state.store_retry_at = later(at, RETRY_MS)
        return [self.persist()]

    def handle_persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Record that snapshot `serial` is on disk, and emit a recovery notice if the store had failed."""
        self._state.durable_serial = max(self._state.durable_serial, serial)
        if not self.error:
            return []
        self._state.store_failed = ""
        return [notify(at, Kind.STORE_MENDED, Severity.INFO, message("store-works"))]

    def handle_persist_failed(self, error: str, text: Phrase, at: Instant) -> list[Effect]:
        """Record a failed disk write, schedule a retry, and raise an alarm on the first failure."""
        already_failed, self._state.store_failed = bool(self.error), error
        self._state.store_retry_at = later(at, RETRY_MS)
        return [] if already_failed else [notify(at, Kind.STORE_FAILED, Severity.ALARM, text)]

    def is_newest(self, serial: int) -> bool:
        """Return whether `serial` is the most recently issued disk write."""
        return serial == self._state.serial
