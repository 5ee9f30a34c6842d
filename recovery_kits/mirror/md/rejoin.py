"""Decide whether a returning leg can be resynced from the write-intent bitmaps, and which chunks it needs.

The running leg and the returning leg were identical at some time. Since then, each may have been written
without the other, and each recorded those writes in its own bitmap. If no dirty bit has been lost, the union
of both bitmaps covers every chunk that may differ. md considers only the running array's bitmap: it re-adds a
leg that was written independently, and leaves the divergent blocks in place (321 chunks of a 400 MB mirror in
one observed case). This module therefore applies its own rules before md applies md's.

A leg whose full resync was interrupted matches the running leg only up to its checkpoint. The same rules
apply to that region, and everything after the checkpoint is copied regardless of the bitmaps (see resume.py).

Lost dirty bits are detected as follows:
- md clears bits only while every leg of the array is in sync, and then records the array's event counter in
  `events_cleared`. Within one history, the event counter only increases, except for one step back when the
  array becomes idle.
- If the running array cleared bits after the leg left, its `events_cleared` is therefore greater than the
  leg's `events`. In that case a third disk had taken the leg's slot, or the bitmap was recreated.
- If the returning leg's array cleared bits after the separation, the leg's `events_cleared` is greater than
  the running array's. A difference of one is tolerated, because it is the step between active and idle.
  Adding a third disk takes at least three events: the old leg is removed, the new leg is added, and the new
  leg becomes in sync.
- A leg that ran without the other leg has advanced its event counter independently, so its `events` proves
  nothing. In that case neither `events_cleared` may exceed the other by more than that one step. The leg's
  superblock reveals this case: before md writes to a leg alone, it writes a superblock in which the other leg
  has no slot.
- With three legs, a leg that was resynced in an array without the running leg may hold blocks that its own
  bitmap does not record yet. md writes the bitmap seconds after the resync starts, and the replica would have
  joined the in-sync set only after that. The write-mostly flag in the leg's superblock shows that it was a
  target in that array, not the source.
- A superblock in which a third disk has the other leg's slot is direct evidence. After that disk has been
  removed, only the counters remain as evidence. A full resync clears bits as it proceeds without updating
  `events_cleared`, so the array gets a new bitmap before every full resync (see leg_controller.py).
- md may have cleared bits while a recorder was starting. The other targets then have a mark (gap_mark.py).

Two cases are not detected:
- A leg was rolled back to an earlier state within its current generation (see generation.py).
- Both legs ran separately, each with a new disk that has since been removed, and their counters match by
  coincidence.
"""

from dataclasses import dataclass

from recovery_kits.mirror.md.bitmap import Bitmap
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.generation import Rollback, find_rollback
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.resume import uncopied_chunks
from recovery_kits.mirror.md.superblock import Feature, NoLeg, Superblock

_SUPPORTED_FEATURES = Feature.BITMAP | Feature.RECOVERY_OFFSET | Feature.RECOVERY_BITMAP
_IDLE_STEP = 1  # the change of the event counter between the active and the idle state
_TWO_LEGS = 2  # With two legs, a leg that is written while the other is absent must have been the source.


@dataclass(frozen=True)
class FullResync:
    """The decision that a leg needs a full resync instead of a bitmap-based one, with the reason."""

    reason: str


def chunks_to_resync(running: Leg, returning: Leg | NoLeg) -> Chunks | FullResync:
    """Return the chunks to copy to the `returning` leg, or FullResync if the bitmaps cannot be trusted.

    `running` is the source's leg in the running array. The chunks are the union of both legs' dirty chunks,
    plus the remainder of an interrupted full resync.
    """
    if isinstance(returning, NoLeg):
        return FullResync(returning.problem)
    if reason := _array_mismatch(running.superblock, returning.superblock) or describe_rollback(
        running, returning
    ):
        return FullResync(reason)
    if reason := _re_add_blocker(running.superblock, returning.superblock):
        return FullResync(reason)
    if running.bitmap is None:
        return FullResync(f"the source has no usable bitmap: {running.problem}")
    if returning.bitmap is None:
        return FullResync(f"the returning leg has no usable bitmap: {returning.problem}")
    gap = _bitmap_gap(running, running.bitmap, returning.superblock, returning.bitmap)
    if reason := gap or _marked_gap(running, returning) or _marked_gap(returning, running):
        return FullResync(reason)
    return running.bitmap.dirty | returning.bitmap.dirty | uncopied_chunks(returning)


def describe_rollback(running: Leg, returning: Leg) -> str:
    """Return a reason if either leg has gone back in time, or ""."""
    rollback = find_rollback(running.generation, returning.generation)
    return (
        "" if rollback is Rollback.NONE else f"the {rollback.value}'s disk was restored to an earlier state"
    )


def _marked_gap(marked: Leg, other: Leg) -> str:
    """Return a reason if `marked` has a gap mark for the leg `other`, or ""."""
    if marked.gap_slot is None or marked.gap_slot != other.superblock.slot:
        return ""
    return "a former source was interrupted while it started to record missed blocks"


def _array_mismatch(running: Superblock, returning: Superblock) -> str:
    """Return the reason why `returning` is not another leg of the running array, or "" if it is one."""
    if returning.array_uuid != running.array_uuid:
        return f"the returning leg belongs to array {returning.array_uuid}, not {running.array_uuid}"
    # The UUID is derived from the configuration, so a recreated array has the same UUID.
    if returning.created != running.created:
        return "the returning leg belongs to an array with the same name but a different creation time"
    if returning.device_uuid == running.device_uuid:
        return "the returning leg is a clone of the source's leg"
    if returning.size_bytes != running.size_bytes:
        return f"the returning leg has a data size of {returning.size_bytes} bytes, not {running.size_bytes}"
    if returning.raid_disks != running.raid_disks:
        return (
            f"the returning leg belongs to a mirror of {returning.raid_disks} legs, not {running.raid_disks}"
        )
    return ""


def _re_add_blocker(running: Superblock, returning: Superblock) -> str:
    """Return the reason why the returning leg cannot be re-added to its former slot, or "" if it can.

    md re-adds a leg only to the slot that the leg had before.
    """
    if returning.slot is None:
        return (
            "the returning leg is marked as faulty"
            if returning.faulty
            else "the returning leg was never in sync"
        )
    if returning.slot == running.slot:
        return f"the returning leg and the source's leg both claim slot {running.slot}"
    if unsupported := returning.features & ~_SUPPORTED_FEATURES:
        return f"the returning leg has unsupported md feature flags: {unsupported.name or unsupported:}"
    if returning.is_in_full_resync and Feature.BAD_BLOCKS in running.features:
        return "the previous full resync was interrupted, and may have skipped bad blocks of the source's leg"
    return ""


def _bitmap_gap(running: Leg, ours: Bitmap, leg: Superblock, theirs: Bitmap) -> str:
    """Return the reason why the two bitmaps may not cover every differing chunk, or "" if they do.

    The module docstring explains the rules.
    """
    if theirs.header.chunk_bytes != ours.header.chunk_bytes:
        return (
            f"the returning leg's bitmap has chunks of {theirs.header.chunk_bytes} bytes, "
            f"not {ours.header.chunk_bytes}"
        )
    holder = leg.device_in_slot(running.superblock.slot)
    if holder not in (None, running.superblock.number):
        return "a third disk has taken the source's slot in the returning leg's superblock"
    if running.superblock.device_in_slot(leg.slot) not in (None, leg.number):
        return "another disk has taken the returning leg's slot in the md array"
    cleared, their_cleared = ours.header.events_cleared, theirs.header.events_cleared
    if cleared > leg.events:
        return (
            f"the source's bitmap was cleared at md event {cleared}, after the returning leg had left at "
            f"event {leg.events}"
        )
    if their_cleared > cleared + _IDLE_STEP:
        return (
            f"the returning leg's bitmap was cleared at md event {their_cleared} without the source, whose "
            f"bitmap was last cleared at event {cleared}"
        )
    if holder is None and leg.write_mostly and leg.raid_disks > _TWO_LEGS:
        return (
            "the returning leg was resynced from another source, and its bitmap may "
            "not record every chunk that this resync changed"
        )
    if holder is None and cleared > their_cleared + _IDLE_STEP:
        return (
            f"the legs were written independently; the source's bitmap was cleared at md event {cleared}, "
            f"and the returning leg's at event {their_cleared}"
        )
    return ""
