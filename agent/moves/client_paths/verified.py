"""The client paths that have worked, which a node remembers across restarts.

They are not part of the core's durable state, because a node that cannot write that state stops voting.
"""

import asyncio
import logging
from pathlib import Path

import msgspec

from agent.core.ids import Tag
from agent.storage.document_file import DocumentFile, Emit
from agent.storage.stores import StoreKind

FILE = "client-paths.json"  # Relative to the state directory.
DISK_TIMEOUT_S, SAVE_RETRY_S = 10.0, 60.0

_log = logging.getLogger(__name__)


class PathKey(msgspec.Struct, frozen=True, order=True):
    """The identity of a client path. It names no owner, so that it outlasts a move of the hierarchy."""

    tag: Tag
    host: str
    port: int
    remote: bool  # Whether the path starts at a standby instead of the owner.
    stand_in: str = ""  # The name of that standby, unless it is one of the hierarchy's first two nodes.


class VerifiedPaths:
    """A set of client paths that is saved in the background."""

    def __init__(self, state_dir: Path, emit: Emit | None = None) -> None:
        self._file = DocumentFile(
            StoreKind.CLIENT_PATHS,
            state_dir / FILE,
            list[PathKey],
            merge=lambda stored: self.replace(self.keys.union(stored)),
            snapshot=lambda: sorted(self.keys),
            timeout_s=DISK_TIMEOUT_S,
            emit=emit,
        )
        self._changed = asyncio.Event()
        self.keys = frozenset[PathKey]()

    @property
    def is_read(self) -> bool:
        """Return whether the set includes the saved paths, as far as they can be read."""
        return self._file.is_read

    def replace(self, keys: frozenset[PathKey]) -> None:
        """Replace the set, and have `run` save it if it has changed."""
        if keys != self.keys:
            self.keys = keys
            self._changed.set()

    async def load(self) -> None:
        """Add the saved paths. A node that cannot read them learns them again from its peers and probes."""
        await self._file.load()

    async def run(self) -> None:
        """Save the set after each change, until cancelled."""
        await self._file.wait_until_read()
        while True:
            await self._changed.wait()
            self._changed.clear()
            try:
                await self._file.save()
            except OSError as error:
                _log.warning("Cannot save the verified client paths in %s: %s", self._file.path, error)
                self._changed.set()
                await asyncio.sleep(SAVE_RETRY_S)
