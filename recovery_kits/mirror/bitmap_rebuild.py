"""The `kage mirror rebuild-bitmap` subcommand, which changes the kind or chunk size of a running bitmap.

Invariants:
- The rebuild starts only while every replica is in sync, because a new write-intent bitmap does not record
  which chunks an absent leg needs. A leg that leaves during the rebuild gets a full resync (see
  md/rejoin.py).
- The rebuild writes no user data. After a crash, each leg has the old bitmap, the new bitmap or none.
  `Source` creates a bitmap for a running array that has none.
"""

import errno

from recovery_kits.contract import KitError
from recovery_kits.mirror.fine.array import FineArray
from recovery_kits.mirror.job import ProgressCallback
from recovery_kits.mirror.md.geometry import KIB
from recovery_kits.mirror.md.sysfs import IDLE, SWEEP
from recovery_kits.mirror.source import Source

KINDS = {"fine": True, "coarse": False}


class BitmapRebuild:
    """One run of `kage mirror rebuild-bitmap` on the source node."""

    def __init__(self, tag: str, array: FineArray, source: Source, *, fine: bool | None = None) -> None:
        """Prepare the rebuild. Without `fine`, the bitmap keeps its kind."""
        self._tag, self._array, self._source, self._fine = tag, array, source, fine

    def require_ready(self) -> None:
        """Raise KitError unless every replica is in sync."""
        if stale := [
            controller.node for controller in self._source.controllers.values() if not controller.in_sync
        ]:
            raise self._refusal(
                f"the replica on {' and '.join(stale)} is not in sync, and a new bitmap would lose the "
                "record of the writes that it missed; repeat the command when every replica is in sync"
            )

    async def run(self, _report_progress: ProgressCallback) -> str:
        """Rebuild the bitmap and return the result message. Raises KitError, OSError and CommandFailed."""
        async with self._source.equalizer.paused(), self._source.bitmap_lock:
            if (state := await self._array.state()) is None:
                raise OSError(errno.ENODEV, f"{self._array.device} was stopped before its bitmap was rebuilt")
            fine = state.is_fine if self._fine is None else self._fine
            wanted = self._source.preferred_chunk_bytes(state.size_bytes, fine=fine)
            if (wanted, fine) == (state.chunk_bytes, state.is_fine):
                return f"the bitmap already has chunks of {wanted // KIB} KiB; nothing was changed"
            if wanted < (smallest := await self._array.min_chunk_bytes(state.size_bytes, fine=fine)):
                raise self._refusal(
                    f"a bitmap with chunks of {wanted // KIB} KiB does not fit in the space that the disks "
                    f"reserve for it; set bitmap_chunk_kib to at least {smallest // KIB}"
                )
            if state.sync_action not in {IDLE, SWEEP}:
                raise self._refusal(f"md is busy ({state.sync_action}); repeat the command when it is idle")
            self.require_ready()
            await self._array.change_bitmap(wanted, fine=fine)
            if fine and not ((after := await self._array.state()) and after.is_fine):
                raise self._refusal("this kernel cannot create a fine bitmap; install its latest update")
        result = (
            f"rebuilt the bitmap with chunks of {wanted // KIB} KiB "
            f"(previously {state.chunk_bytes // KIB} KiB)"
        )
        if fine and not (state.is_fine or state.is_wrapped):
            result += "; until the next switchover or restart of the mirror, scattered writes are slower"
        return result

    def _refusal(self, reason: str) -> KitError:
        return KitError(self._tag, "rebuild-bitmap", reason)
