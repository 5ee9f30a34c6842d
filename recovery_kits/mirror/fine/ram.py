"""Allocates the slots for hot pages on the host's RAM disks (the module brd).

The module is used with whichever parameters the host gives it, and a RAM disk takes memory only for the pages
that were written. The first page of each slot names its wrapper.

Invariants:
- A RAM disk is written only if it has the signature, or if it is unused and starts with a blank MiB.
- A slot is reused only when its wrapper no longer exists.
"""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import suppress

from recovery_kits.linux.exhaustion import list_matching
from recovery_kits.mirror.fine import mapper
from recovery_kits.mirror.fine.table import PAGE, SLOT_BYTES, Device, Slot, open_device
from recovery_kits.mirror.md.sysfs import SYS_BLOCK

_SIGNATURE = b"KAGEMUSHA-HOT-PAGES 1\n"
_MAX_SLOTS = 256  # for each RAM disk


def claim_slot(wrapper: str) -> Slot:
    """Return a slot for the hot pages of `wrapper`. Performs blocking I/O. Raises OSError."""
    with open(mapper.CONTROL, "rb", buffering=0) as lock:  # noqa: PTH123
        fcntl.flock(lock, fcntl.LOCK_EX)  # All mirrors of the host take turns.
        for path in _list_ram_disks():
            with suppress(OSError), open_device(path) as ram:
                if (offset := _find_offset(path, ram, wrapper)) is not None:
                    ram.write(offset, (_SIGNATURE + wrapper.encode()).ljust(PAGE, b"\0"))
                    return Slot(ram.number, offset)
    raise OSError(errno.ENOSPC, "the kernel module brd provides no unused RAM disk")


def _list_ram_disks() -> Iterator[str]:
    """Yield the RAM disks from the last to the first, which an operator is most likely to use."""
    names = sorted((int(block.name[3:]) for block in list_matching(SYS_BLOCK, "ram[0-9]*")), reverse=True)
    return (f"/dev/ram{number}" for number in names)


def _find_offset(path: str, ram: Device, wrapper: str) -> int | None:
    if not ram.read(0, PAGE).startswith(_SIGNATURE):
        with open_device(path, os.O_RDONLY | os.O_EXCL) as unused:
            return 0 if unused.read(0, SLOT_BYTES) == bytes(SLOT_BYTES) else None
    for offset in range(0, min(ram.size_bytes // SLOT_BYTES, _MAX_SLOTS) * SLOT_BYTES, SLOT_BYTES):
        label = ram.read(offset, PAGE).rstrip(b"\0")
        owner = label.removeprefix(_SIGNATURE).decode(errors="replace")
        if not label or (label.startswith(_SIGNATURE) and (owner == wrapper or not mapper.exists(owner))):
            return offset
    return None
