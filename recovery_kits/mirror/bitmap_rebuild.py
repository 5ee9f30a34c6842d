"""The `rebuild-bitmap` command: replace a running mirror's bitmap by one with another chunk size."""

from __future__ import annotations

from recovery_kits.contract import KitError
from recovery_kits.mirror.job import Tell
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.geometry import KIB
from recovery_kits.mirror.source import Source


class BitmapRebuild:
    """One run of the command, on the node where the mirror is in service."""

    def __init__(self, tag: str, array: Array, source: Source) -> None:
        self._tag, self._array, self._source = tag, array, source

    def require_ready(self) -> None:
        """Raise KitError unless every copy is in sync."""
        if lacking := [keeper.node for keeper in self._source.keepers.values() if not keeper.whole]:
            reason = (
                f"the copy of {' and '.join(lacking)} is not in sync, and a new bitmap would lose the record "
                "of what it lacks; repeat the command when every copy is in sync"
            )
            raise KitError(self._tag, "rebuild-bitmap", reason)

    async def run(self, _report_progress: Tell) -> str:
        """Rebuild the bitmap and return the result. Raises KitError, OSError and CommandFailed."""
        self.require_ready()
        chunk_bytes = self._source.preferred_chunk_bytes()
        await self._array.renew_bitmap(chunk_bytes)
        return f"the bitmap has chunks of {chunk_bytes // KIB} KiB"
