"""Lets a test choose a guest's hot bitmap pages, and stop a change of the pages or the bitmap at any step.

The test writes a function's name to `ARMED`. The next call of that function renames the file to `SPRUNG`, and
waits for its deletion.
"""

import random
import time
from contextlib import suppress
from pathlib import Path

ARMED, SPRUNG = Path("/run/fine.armed"), Path("/run/fine.sprung")
# "all" or "none" fixes the hot pages, and "random" changes them at every poll. Otherwise the policy decides.
CHOICE = Path("/run/fine.choice")
WITHOUT_ONES = Path("/run/fine.without-ones")  # the negative control


def install_in_helper():
    """Put a trap before each step of a table change."""
    from recovery_kits.mirror.fine import mapper, table

    if WITHOUT_ONES.exists():  # Without its header, the bitmap would be rejected as a whole.
        write_ones = table._write_ones
        table._write_ones = lambda leg, pages, header: write_ones(leg, pages & {header.page}, header)
    for owner, name in ((table, "_write_ones"), (mapper, "load"), (table, "write_back"), (mapper, "resume")):
        _trap(owner, name)


def install_in_agent():
    """Give new bitmaps several pages, obey `CHOICE`, and put a trap before each step of a conversion.

    A further trap precedes `Link.replace`, at which the old connection has ended and the new one is unused.
    """
    from recovery_kits.mirror.fine import tender
    from recovery_kits.mirror.fine.array import FineArray
    from recovery_kits.mirror.fine.policy import HotPagePolicy
    from recovery_kits.mirror.md import geometry
    from recovery_kits.mirror.replication.link import Link

    geometry._MIN_FINE_CHUNK_BYTES, tender._RETRY_DELAY_S = 4096, 0.1
    for name in ("_create_bitmap", "_create_fine_bitmap", "_write_when_idle", "_written_bitmap"):
        _trap(FineArray, name)
    _trap(Link, "replace")
    update, written = HotPagePolicy.update, set()

    def choose(policy, writes):
        written.update(writes)
        choice = CHOICE.read_text() if CHOICE.exists() else ""
        share = {"all": 1, "none": 0, "random": 0.6}.get(choice)
        if share is None:
            return update(policy, writes)
        return frozenset(page for page in written if random.random() < share)

    HotPagePolicy.update = choose


def _trap(owner, name):
    function = getattr(owner, name)

    def call(*arguments):
        with suppress(FileNotFoundError):
            if ARMED.read_text() == name:
                ARMED.rename(SPRUNG)
                while SPRUNG.exists():
                    time.sleep(0.05)
        return function(*arguments)

    setattr(owner, name, call)
