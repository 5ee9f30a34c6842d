"""Stores one record for each hierarchy in a JSON file, for the agent's next run.

Invariants:
- A missing, damaged or unwritable file never keeps the agent from starting or running.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from agent.core.ids import HierarchyId
from agent.decoding import decode_json
from agent.system.atomic_file import replace_file
from agent.system.blocking import DiskRunner

DISK_TIMEOUT_S = 3.0
SAVE_RETRY_S = 60.0

_Record = TypeVar("_Record")
_log = logging.getLogger(__name__)


class RecordFile(Generic[_Record]):
    """A file of immutable records, which is rewritten only when they change."""

    def __init__(self, path: Path, schema: type[dict[HierarchyId, _Record]]) -> None:
        self._path, self._schema, self._disk = path, schema, DiskRunner(DISK_TIMEOUT_S)
        self._saved, self._save_at_s = dict[HierarchyId, _Record](), 0.0

    async def load(self) -> dict[HierarchyId, _Record]:
        """Return the stored records, or none if the file cannot be read."""
        try:
            self._saved = decode_json(await self._disk.run(self._path.read_bytes), type=self._schema)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.DecodeError) as error:
            _log.warning("Cannot read %s, so the agent starts without its records: %s", self._path, error)
        return dict(self._saved)

    async def save(self, records: Mapping[HierarchyId, _Record]) -> None:
        """Write the records if they have changed. A failure is logged, and a later call retries."""
        if records == self._saved or time.monotonic() < self._save_at_s:
            return
        snapshot = dict(records)
        try:
            await self._disk.run(lambda: replace_file(self._path, msgspec.json.encode(snapshot)))
        except OSError as error:
            _log.warning("Cannot write %s for the agent's next run: %s", self._path, error.strerror)
            self._save_at_s = time.monotonic() + SAVE_RETRY_S
        else:
            self._saved = snapshot
