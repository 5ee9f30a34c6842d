"""Persists each notification destination's delivery position (a notice ID) in an atomically replaced file."""

from collections.abc import Collection
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file

DISK_TIMEOUT_S = 2.0
_SUFFIX = ".position"


class CorruptPositionError(Exception):
    """Raised when a destination's position file does not contain a valid notice ID."""


class PositionFile:
    """The file that stores the ID of the last notice that was processed for one notification destination.

    The methods perform their disk I/O in a worker thread and raise OSError on failure.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self.path = directory / (name + _SUFFIX)
        self._disk = BlockingRunner("the disk", timeout_s=DISK_TIMEOUT_S, max_pending=1)

    async def read(self) -> int | None:
        """Return the stored notice ID, or None if the file does not exist. Raise CorruptPositionError if it
        is invalid.
        """
        return await self._disk.run(self._read)

    async def write(self, sent_id: int) -> None:
        """Store `sent_id`, and return once it is durable."""
        await self._disk.run(lambda: replace_file(self.path, b"%d\n" % sent_id))

    async def delete(self) -> None:
        """Delete the position file, so that a later destination with the same name is treated as new."""
        await self._disk.run(lambda: self.path.unlink(missing_ok=True))

    def _read(self) -> int | None:
        try:
            text = self.path.read_bytes()
        except FileNotFoundError:
            return None
        if not text.strip().isdigit() or len(text) > 20:
            raise CorruptPositionError(
                f"the notification position file {self.path} does not contain a number"
            )
        return int(text)


async def delete_positions_except(directory: Path, names: Collection[str]) -> None:
    """Delete the position files of all destinations except `names`. Raise OSError on failure."""
    current_files = {name + _SUFFIX for name in names}

    def delete() -> None:
        for path in directory.glob(f"*{_SUFFIX}"):
            if path.name not in current_files:
                path.unlink(missing_ok=True)

    await BlockingRunner("the disk", timeout_s=DISK_TIMEOUT_S, max_pending=1).run(delete)
