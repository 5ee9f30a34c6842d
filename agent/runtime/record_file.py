"""Stores one record for each hierarchy in a JSON file, for the agent's next run.

Invariants:
- A missing, damaged or unwritable file never keeps the agent from starting or running.
- The records of a file that is read late are merged, and never overwritten.
"""

import logging
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Text
from agent.storage.document_file import DocumentFile, Emit
from agent.storage.stores import StoreKind
from agent.system.clock import boottime_ms

DISK_TIMEOUT_S = 3.0
SAVE_RETRY_S = 60.0

_log = logging.getLogger(__name__)


class RecordFile[Record]:
    """A file of immutable records, which is rewritten only when they change."""

    def __init__(
        self,
        path: Path,
        schema: type[dict[HierarchyId, Record]],
        *,
        store: StoreKind = StoreKind.READINESS,  # All record files have the same rule.
        merge: Callable[[dict[HierarchyId, Record]], None] | None = None,
        emit: Emit | None = None,
    ) -> None:
        """Prepare the access. `merge` receives the stored records, whenever their read ends."""
        self._merge = merge
        self._records = dict[HierarchyId, Record]()
        # Without `merge`, the stored records are preserved until `load` has returned them.
        self._unclaimed = dict[HierarchyId, Record]()
        self._save_at_s = 0.0
        self._file = DocumentFile(
            store,
            path,
            schema,
            merge=self._receive,
            snapshot=lambda: self._unclaimed | self._records,
            timeout_s=DISK_TIMEOUT_S,
            emit=emit,
        )

    @property
    def is_read(self) -> bool:
        """Return whether the read has ended. A missing or unusable file then counts as empty."""
        return self._file.is_read

    async def load(self) -> dict[HierarchyId, Record]:
        """Return the records that have not been passed to `merge`. A slow read continues afterwards."""
        await self._file.load()
        self._records = self._unclaimed | self._records
        self._unclaimed = {}
        return dict(self._records)

    async def wait_until_read(self) -> None:
        """Wait until the read has ended."""
        await self._file.wait_until_read()

    async def save(self, records: Mapping[HierarchyId, Record]) -> None:
        """Write the records if they have changed. A failure is logged, and a later call retries."""
        if self._merge is not None and not self.is_read:
            self._file.start_reading()
            return
        self._records = dict(records)
        if time.monotonic() < self._save_at_s:
            return
        try:
            await self._file.save()
        except OSError as error:
            _log.warning("Cannot write %s for the agent's next run: %s", self._file.path, error.strerror)
            self._save_at_s = time.monotonic() + SAVE_RETRY_S

    def _receive(self, stored: dict[HierarchyId, Record]) -> None:
        if self._merge is None:
            self._unclaimed = stored
        else:
            self._records = stored  # The owner's last records lack these, so they must not be written.
            self._merge(stored)


def emit_to(log: Callable[[Notice], object]) -> Emit:
    """Return a function that passes the events of a file to `log` as notices."""

    def emit(kind: Kind, severity: Severity, text: Text) -> None:
        log(notify(boottime_ms(), kind, severity, text).notice)

    return emit
