"""Harness for a mirror with a fine bitmap of several pages, under overlapping writers."""

import sys
from contextlib import contextmanager
from itertools import combinations

from recovery_kits.mirror import kit
from recovery_kits.mirror.fine import helper
from tests.lab import block_writers, fine_traps
from tests.lab.block_writers import BLOCK_BYTES, read_ids
from tests.lab.guest import poll_until
from tests.lab.lab import NODES, STABLE_GUEST, VmLab
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import MirrorLab
from tests.lab.recorded_mirror import DEVICE, FEW_BLOCKS, RecordedMirror
from tests.lab.write_history import WriteHistory
from tests.lab.writes import TIMEOUT_S
from tests.machines.machine import wait_until
from tests.support.logs import tails

DISK_MB, BLOCKS = 320, (300 << 20) // BLOCK_BYTES


class TrappedMirrorLab(MirrorLab):
    """A `MirrorLab` whose drivers load `fine_traps`."""

    def start_driver(self, node):
        """Install the traps, and start the driver."""
        lines = (
            f"grep -q fine_traps {module.__file__} || "
            f"echo 'import {fine_traps.__name__} as t; t.install_in_{role}()' >>{module.__file__}"
            for module, role in ((kit, "agent"), (helper, "helper"))
        )
        self.lab.guests[node].shell("; ".join(lines))
        super().start_driver(node)


class FineMirror(RecordedMirror):
    """A new mirror in service on its first node, with the acknowledged writes recorded on the host."""

    def __init__(self, lab, dead_after_ms=6_000, **parameters):
        self.lab, self.mirror, self.history = lab, TrappedMirrorLab(lab, **parameters), WriteHistory()
        self.mirror.dead_after_ms = dead_after_ms
        self.source, self.target = lab.nodes[:2]
        self._writers, self._cuts, self.is_light = None, 0, False
        if len(lab.nodes) == len(NODES):
            self.mirror.set_up_without_resync()
        else:
            self._set_up_with_resync()

    def write(self, blocks):
        """Restart the writers. To save CPU time, those that accompany a boot or a resync work in bursts."""
        self.is_light = blocks == FEW_BLOCKS
        super().write(blocks)

    def fill(self, blocks):
        """Write to each of the first `blocks` blocks, so that a resync cannot skip any without notice."""
        write_id = self.history.start_run()
        argv = (block_writers.__file__, "fill", DEVICE, str(blocks), str(write_id))
        self.guest.run(sys.executable, "-I", "-S", *argv, timeout_s=TIMEOUT_S)
        self.history.record(f"{write_id} {write_id + 1} 0 {blocks}")

    def take_target_away(self):
        """Cut the target's power under load, and wait until writes continue without it."""
        self.cut(self.target)
        self.mirror.wait_requested_set(self.source, self.without_target)

    def bitmap(self):
        """Return the source's report on its bitmap."""
        return self.mirror.call(self.source, "details")["bitmap"]

    def choose(self, choice):
        """Override the source's choice of hot pages; see `fine_traps.CHOICE`."""
        self.guest.write(str(fine_traps.CHOICE), choice)

    def heat(self):
        """Write all over the mirror until the target's disk shows that every page is hot."""
        self.choose("all")
        self.write(BLOCKS)
        chunks = BLOCKS * BLOCK_BYTES // self.bitmap()["chunk_bytes"]
        poll_until(lambda: self.bitmap()["hot_bytes"] >= BLOCKS * BLOCK_BYTES, TIMEOUT_S, "all pages are hot")
        wait_until(lambda: self.dirty_chunks(self.target) >= chunks, TIMEOUT_S, "the target has the ones")
        self.wait_for_writes()

    def churn(self):
        """Write all over the mirror until the hot pages have changed a few times."""
        self.choose("random")
        self.write(BLOCKS)
        for _ in range(2):
            before = self.bitmap()["hot_bytes"]
            poll_until(lambda: self.bitmap()["hot_bytes"] != before, TIMEOUT_S, "the hot pages change")  # noqa: B023

    def dirty_chunks(self, node):
        """Return the number of bits that are set on a node's disk."""
        bitmap = read_image(self.lab.disk(node)).bitmap
        return 0 if bitmap is None else len(bitmap.dirty)

    def suspended(self):
        """Return the number of suspended device-mapper devices on the source."""
        return self.guest.shell("cat /sys/block/dm-*/dm/suspended").count("1")

    def adopt(self):
        """Replace the source's driver while all replicas are in sync."""
        self.restart_agent(self.lab.nodes)

    def fail_over(self):
        """Cut the source's power, let the target take over and write, and boot the former source."""
        self.cut(self.source)
        self.source, self.target = self.target, self.source
        self.mirror.promote(self.source, in_sync=self.lab.nodes)
        self.write(FEW_BLOCKS)
        self.mirror.start(self.target)

    def switch_over(self):
        """Swap the roles without a fault."""
        self.stop_writers()
        self.mirror.call(self.source, "remove")
        self.mirror.call(self.source, "stand_by")
        self.source, self.target = self.target, self.source
        self.mirror.promote(self.source, in_sync=self.lab.nodes)

    def find_damage(self):
        """Wait until all replicas are in sync, and return the blocks that lack a write or differ."""
        if self._writers is None:
            self.write(FEW_BLOCKS)
        self.mirror.wait_requested_set(self.source, self.lab.nodes)
        self.wait_for_writes()
        self.stop_writers()
        # A read waits for the backlog of an async relay.
        read = "dd if=/dev/$(basename $(dirname $leg)) iflag=direct count=1 of=/dev/null"
        self.guest.shell(f"for leg in /sys/block/nbd*/pid; do {read}; done", TIMEOUT_S)
        legs = [self.read_leg(node) for node in self.lab.nodes]
        lost = [block for leg in legs for block in self.history.lost_blocks(leg)]
        diverged = [block for pair in combinations(legs, 2) for block in self.history.diverged_blocks(*pair)]
        if lost or diverged:
            print(f"{len(lost)} lost: {lost[:10]}; {len(diverged)} diverged: {diverged[:10]}")
        return lost + diverged

    def check_rejoin(self):
        """Assert that the replicas become identical and have every write, and return the last resync."""
        assert self.find_damage() == []
        print(f"{len(self.history.writes)} writes were acknowledged; {self.leg()['last_resync']}")
        return self.leg()["last_resync"]

    def read_leg(self, node):
        """Return the id of the write in each block of a node's disk."""
        image = self.lab.disk(node)
        return list(read_ids(image, BLOCKS, read_image(image).superblock.data_offset_bytes))


@contextmanager
def fine_mirror(nodes=NODES, disk_mb=DISK_MB, **parameters):
    """Provide a new mirror with the given kit parameters, and print the guests' logs afterwards."""
    with VmLab(tuple(nodes), disk_mb, kind=STABLE_GUEST) as lab:
        try:
            lab.start()
            yield FineMirror(lab, **parameters)
        finally:
            for log in sorted(lab.logs.glob("*.hands.*")):
                print(f"--- {log.name}", log.read_text(), sep="\n")
            print(tails(lab.logs))
