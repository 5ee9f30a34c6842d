"""A stored document whose content lives in the agent's memory, and is read once in the background.

A slow read is not abandoned. The owner continues with what it has in memory, and merges the stored content
into that when it arrives.

Invariants:
- A file is replaced only after it has been read and merged, or set aside.
- A save that is requested before the read has ended is made up for afterwards.
- However often they ask, all callers together wait for one read for at most one timeout.
"""

import asyncio
import errno
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from agent.core.effects import Kind, Severity
from agent.core.text.phrases import Text, message
from agent.storage.documents import Document, DocumentState, read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from agent.system.files.atomic_file import replace_file

READ_TIMEOUT_S = 3_600.0  # A read is repeated after this time, but only once its thread has returned.
RETRY_S = 1.0

Emit = Callable[[Kind, Severity, Text], None]

_log = logging.getLogger(__name__)


class DocumentFile[T]:
    """The file of one owner. Use it only on the event loop."""

    def __init__(
        self,
        store: StoreKind,
        path: Path,
        schema: type[T],
        *,
        merge: Callable[[T], object],
        snapshot: Callable[[], object],
        timeout_s: float,
        emit: Emit | None = None,
        max_bytes: int | None = None,
    ) -> None:
        """Prepare the access to a file, without reading it yet.

        `merge` receives the content of a valid file, at most once. `snapshot` returns the content to be
        written. The owner must modify neither object afterwards. `emit` receives the event about a lost file.
        """
        self.path = path
        self.is_read = False  # Whether the owner has all that it can get from the file.
        self._read_document = partial(read_document, store, path, schema, max_bytes=max_bytes)
        self._merge = merge
        self._snapshot = snapshot
        self._timeout_s = timeout_s
        self._emit = emit
        self._reader = DiskRunner(READ_TIMEOUT_S)
        self._writer = DiskRunner(timeout_s)
        self._write_lock = asyncio.Lock()
        self._reading: asyncio.Task[None] | None = None
        self._wait_until_s = 0.0
        self._is_replaceable = False
        self._is_save_due = False
        self._logged_level = logging.NOTSET  # The level at which the delay of the read has been logged.
        self._stored: object = None  # The content of the file, or None if it has none.

    def start_reading(self) -> None:
        """Begin to read the file, unless a read is in progress or the file may already be replaced."""
        if not self._is_replaceable and (self._reading is None or self._reading.done()):
            self._wait_until_s = asyncio.get_running_loop().time() + self._timeout_s
            self._reading = asyncio.create_task(self._read(), name=f"read {self.path.name}")

    async def load(self) -> bool:
        """Wait for the read until one timeout after its start, and return whether the file has been read."""
        if not self._is_replaceable:  # The fault of an unreadable file may have ended.
            self.start_reading()
            await self._wait(self._wait_until_s - asyncio.get_running_loop().time())
        if not self.is_read:
            # A busy host causes this, too. The agent logs this level, but a command does not print it.
            self._log_delay(logging.INFO, f"the read has not ended within {self._timeout_s:g} s")
        return self.is_read

    async def wait_until_read(self) -> None:
        """Wait until the file has been read, for as long as that takes."""
        while not await self.load():  # noqa: ASYNC110 (each call repeats a failed attempt)
            await asyncio.sleep(RETRY_S)

    async def save(self) -> None:
        """Write the owner's snapshot if it differs from the file. Raise OSError if it is not on disk."""
        await self.load()
        if not self._is_replaceable:
            self._is_save_due = True
            raise OSError(errno.EBUSY, "the existing file has not been read", str(self.path))
        await self._write()

    async def _wait(self, timeout_s: float) -> None:
        if (reading := self._reading) is not None and timeout_s > 0:
            await asyncio.wait([reading], timeout=timeout_s)
            if reading.done() and not reading.cancelled():
                reading.result()  # A defect in the owner's merge is raised in the owner's task.

    async def _read(self) -> None:
        try:
            document = await self._reader.run(self._read_document)
        except OSError as error:
            self._log_delay(logging.WARNING, str(error.strerror))
            return
        if not self.is_read or document.set_aside_as is not None:
            self._report(document)
        if document.content is not None:
            self._merge(document.content)
        self.is_read = True
        self._is_replaceable = document.is_replaceable
        self._stored = document.content
        if self._is_save_due and self._is_replaceable:
            try:
                await self._write()
            except OSError as error:
                _log.warning("Cannot write %s: %s", self.path, error.strerror)

    async def _write(self) -> None:
        async with self._write_lock:
            content = self._snapshot()
            if content == self._stored or (self._stored is None and not content):
                return
            self._stored = object()  # A write that times out may or may not take effect.
            await self._writer.run(lambda: replace_file(self.path, msgspec.json.encode(content)))
            self._stored = content

    def _report(self, document: Document[T]) -> None:
        if self._emit is None or document.state not in {DocumentState.DAMAGED, DocumentState.UNREADABLE}:
            return
        path = str(self.path)
        if document.set_aside_as is None:
            text = message("store-unusable", path=path, why=document.cause)
        else:
            text = message("store-set-aside", path=path, name=document.set_aside_as.name, why=document.cause)
        self._emit(Kind.STORE_FAILED, Severity.WARNING, text)

    def _log_delay(self, level: int, cause: str) -> None:
        if level > self._logged_level:
            self._logged_level = level
            _log.log(level, "%s has not been read yet, and is not replaced until then: %s", self.path, cause)
