"""The `rebuild-bitmap` command: replace a running mirror's bitmap by one with another chunk size.

Invariants:
- The command starts only while every copy is in sync, because a new bitmap does not record what an absent
  leg lacks. A leg that leaves during the command gets a full copy (see md/rejoin.py).
- The command writes no data. After a crash each leg has the old bitmap, the new one, or none; `Source`
  gives a running array without a bitmap a new one.
- An earlier release cannot do that, so the command is refused while a target may run one.
"""

from __future__ import annotations

import errno

from recovery_kits.contract import KitError
from recovery_kits.mirror.job import Tell
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.geometry import KIB
from recovery_kits.mirror.md.sysfs import IDLE
from recovery_kits.mirror.source import Source


def replacement_blocker(tag: str, source: Source) -> str:
    """Return why a crash during the replacement of the bitmap would be unsafe, with the next step, or ""."""
    for node, keeper in source.keepers.items():
        if not keeper.link.has_current_server:
            return (
                f"the connection to {node} was made with an earlier release, which cannot take over if this "
                f"node fails while the bitmap is replaced; upgrade {node}, run kage mirror pause {tag} "
                f"{node}, wait ten seconds, run kage mirror resume {tag} {node}, and repeat the command"
            )
    return ""


class BitmapRebuild:
    """One run of the command, on the node where the mirror is in service."""

    def __init__(self, tag: str, array: Array, source: Source) -> None:
        self._tag, self._array, self._source = tag, array, source

    def require_ready(self) -> None:
        """Raise KitError unless every copy is in sync and served by this release."""
        if lacking := [keeper.node for keeper in self._source.keepers.values() if not keeper.whole]:
            raise self._refusal(
                f"the copy of {' and '.join(lacking)} is not in sync, and a new bitmap would lose the record "
                "of what it lacks; repeat the command when every copy is in sync"
            )
        if blocker := replacement_blocker(self._tag, self._source):
            raise self._refusal(blocker)

    async def run(self, _report_progress: Tell) -> str:
        """Rebuild the bitmap and return the result. Raises KitError, OSError and CommandFailed."""
        async with self._source.bitmap_lock:
            if (state := await self._array.state()) is None:
                raise OSError(errno.ENODEV, f"{self._array.device} was stopped before its bitmap was rebuilt")
            wanted = self._source.preferred_chunk_bytes(state.size_bytes)
            if wanted == state.chunk_bytes:
                return f"the bitmap already has chunks of {wanted // KIB} KiB; nothing was changed"
            if wanted < (smallest := await self._array.min_chunk_bytes(state.size_bytes)):
                raise self._refusal(
                    f"a bitmap with chunks of {wanted // KIB} KiB does not fit in the space that the disks "
                    f"reserve for it; set bitmap_chunk_kib to at least {smallest // KIB}"
                )
            if state.sync_action != IDLE:
                raise self._refusal(f"md is busy ({state.sync_action}); repeat the command when it is idle")
            self.require_ready()
            await self._array.renew_bitmap(wanted)
        return f"the bitmap's chunks changed from {state.chunk_bytes // KIB} KiB to {wanted // KIB} KiB"

    def _refusal(self, reason: str) -> KitError:
        return KitError(self._tag, "rebuild-bitmap", reason)
