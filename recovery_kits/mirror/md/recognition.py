"""Checks of a target's disk that the source runs before it hands the NBD connection to the kernel.

Invariants:
- A disk is never written to unless it is blank or is a leg of this mirror's array.
"""

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.generation import Rollback, find_rollback
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.rejoin import FullResync, chunks_to_resync, describe_rollback
from recovery_kits.mirror.md.superblock import NoLeg, NoLegKind

# The tolerated difference between the event counters of two legs. A leg with writes in flight may lag, and
# may be ahead when the array becomes idle.
_MAX_EVENT_SKEW = 2


class LegRefusedError(Exception):
    """A disk must not be used as a leg of this mirror until an operator intervenes."""


def plan_resync(running: Leg, found: Leg | NoLeg, description: str) -> Chunks | FullResync:
    """Return the chunks that the target's disk `found` needs, or FullResync if the bitmaps are insufficient.

    `running` is the source's leg. `description` is the NBD export description from the target's disk server.

    Raise LegRefusedError if the disk is neither blank nor a leg of this array.
    """
    if isinstance(found, NoLeg):
        if found.kind is not NoLegKind.BLANK:
            raise LegRefusedError(
                f"the target's disk is not blank: {found.problem}; to erase it, run `kage mirror wipe`"
            )
        return chunks_to_resync(running, found)
    if found.superblock.array_uuid != running.superblock.array_uuid:
        raise LegRefusedError(f"the target's disk belongs to another array, {found.superblock.array_uuid}")
    if reason := describe_resync_request(found, description):
        return FullResync(reason)
    return chunks_to_resync(running, found)


def describe_resync_request(found: Leg | NoLeg, description: str) -> str:
    """Return a reason if the target requests a full resync by naming its leg in the export description."""
    if isinstance(found, NoLeg) or description.partition(" ")[2].strip() != str(found.superblock.device_uuid):
        return ""
    return (
        "the target's disk is a copy of another volume, or the target node used to be the mirror's source, "
        "and stopped before it had replicated every write; the unsent writes are lost"
    )


def describe_restored_target(running: Leg, found: Leg | NoLeg, description: str) -> str:
    """Return a reason if a target that has reconnected serves an earlier state of its leg, or ""."""
    # Only the target can have gone back. It may look newer, because the source's leg was read first.
    if isinstance(found, Leg) and find_rollback(running.generation, found.generation) is Rollback.TARGET:
        return describe_rollback(running, found)
    return describe_resync_request(found, description)


def require_not_newer(running: Leg, found: Leg | NoLeg, description: str, *, tag: str, node: str) -> None:
    """Raise LegRefusedError if a resync could destroy writes that the source has lost in a rollback."""
    if isinstance(found, NoLeg) or running.generation.is_forced:
        return
    if find_rollback(running.generation, found.generation) is Rollback.SOURCE:
        problem = "was restored to an earlier state, and lacks"
    elif _has_outlasted_copy(running, found) and not describe_resync_request(found, description):
        problem = "is a copy of another volume, and may lack"
    else:
        return
    raise LegRefusedError(
        f"the source's disk {problem} writes that {node} has. To use the data on {node}, stop the hierarchy "
        f"and run `kage mirror force {tag} {node}`. To overwrite that data, run "
        f"`kage mirror full-resync {tag} {node}`"
    )


def _has_outlasted_copy(running: Leg, found: Leg) -> bool:
    """Return whether a complete target was in sync when the source's volume was copied, but never since."""
    confirmed = dict(running.generation.confirmed).get(found.superblock.device_uuid, 0)
    was_in_sync = 0 < confirmed <= running.host_note.copied_generation <= found.generation.shared
    return was_in_sync and not found.superblock.is_recovering


def require_capacity(running: Leg, size_bytes: int) -> None:
    """Raise LegRefusedError if a target's disk of `size_bytes` is smaller than the mirror's data.

    This check ignores the space for metadata, so md may still reject a disk that passes.
    """
    if size_bytes < running.superblock.size_bytes:
        needed = running.superblock.size_bytes
        raise LegRefusedError(
            f"the target's disk is too small: it has {size_bytes} bytes, the mirror has {needed}"
        )


def require_same_sectors(found: Leg | NoLeg, own_bytes: int, peer_bytes: int) -> None:
    """Raise LegRefusedError if a target's blank disk has a different logical sector size than the source's.

    A filesystem that was created for one sector size may not mount on another. The check is skipped for a
    disk that already holds a leg.
    """
    if isinstance(found, NoLeg) and peer_bytes != own_bytes:
        raise LegRefusedError(
            f"the target's disk has {peer_bytes}-byte logical sectors and the source's disk has "
            f"{own_bytes}-byte sectors, so the filesystem might not mount after a switchover; replace the "
            f"target's disk with one that has {own_bytes}-byte sectors (blockdev --getss shows the size)"
        )


def leg_mismatch(running: Leg, found: Leg | NoLeg, slot: int | None) -> str:
    """Check that a reconnected target still has the leg in `slot`, unchanged since the connection was lost.

    Return "" if it does, and otherwise the reason. A leg that was used without the source, or rolled back to
    an earlier state, lacks writes that were already acknowledged.
    """
    if isinstance(found, NoLeg):
        return f"the target's disk no longer holds a leg: {found.problem}"
    ours, theirs = running.superblock, found.superblock
    if theirs.array_uuid != ours.array_uuid or theirs.slot is None or theirs.slot != slot:
        return "the target node now serves a different disk than before it was disconnected"
    if theirs.device_in_slot(ours.slot) is None:
        return (
            "the target's replica may have diverged: it was used without the source while it was disconnected"
        )
    if abs(theirs.events - ours.events) > _MAX_EVENT_SKEW:
        return (
            f"the target's replica has diverged: its md event counter is {theirs.events}, "
            f"the source's is {ours.events}"
        )
    return ""
