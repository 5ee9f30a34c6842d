"""Power cuts under concurrent, overlapping writers on an encrypted mirror; KAGE_KILLS sets their number."""

import os
import random
import sys
from collections import Counter
from collections.abc import Iterator

import pytest

from recovery_kits.mirror.server import direct_disk
from tests.lab import block_writers
from tests.lab.batches import CUTS_PER_BATCH, batch_name, batches
from tests.lab.block_writers import BLOCK_BYTES, read_ids
from tests.lab.disk import KeepPolicy, nothing, some
from tests.lab.guest import GuestProcess
from tests.lab.lab import DEFAULT_GUEST, NODES, VmLab
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import MirrorLab, wait_settled
from tests.lab.write_history import WriteHistory
from tests.lab.writes import TIMEOUT_S
from tests.machines.machine import wait_until
from tests.support.logs import LOGS, tails

KILLS = int(os.environ.get("KAGE_KILLS", "4"))
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.cluster,
    pytest.mark.timeout(300 + 240 * min(KILLS, CUTS_PER_BATCH)),
]

DEVICE, DISK_MB = "/dev/md/dir1", 64
BLOCKS = (48 << 20) // BLOCK_BYTES
REJOIN_BLOCKS = BLOCKS // 8  # Few, so that writes during a rejoin do not hide blocks that the resync missed.
CHUNK_KIB = 16  # Small, so that a rejoin does not copy the whole disk.
PROGRAM = (sys.executable, "-I", "-S", block_writers.__file__)


class PowerCuts:
    """A mirror under load, with the acknowledgements recorded on the host."""

    def __init__(self, lab: VmLab) -> None:
        self.lab, self.mirror = lab, MirrorLab(lab, tls=True, bitmap_chunk_kib=CHUNK_KIB)
        self.source, self.target = NODES
        self.history, self.rejoins = WriteHistory(), Counter[str]()
        self.reordered_blocks = 0  # The maximum number of blocks in which the legs differed legitimately.
        self._writers: GuestProcess
        self._last_resync: object = None
        self.mirror.set_up_without_resync()
        self.start_writers(REJOIN_BLOCKS)  # md records a cleared bitmap only after a write.
        self.wait_for_writes(50)
        self._stop_writers()

    def cut_both(self, keep: KeepPolicy) -> None:
        """Cut the power of the target (first, so that it cannot flush) and the source, then promote the
        target.
        """
        self.lab.power_cut(self.target, keep)
        self.lab.power_cut(self.source, keep)
        self.mirror.start(self.target)
        self._take_over()

    def cut_source(self, keep: KeepPolicy) -> None:
        """Cut the source's power, and promote the target while its disk server is still running."""
        self.lab.power_cut(self.source, keep)
        self._take_over()

    def cut_target(self, keep: KeepPolicy) -> None:
        """Cut the target's power, and restart it only after the source has dropped it."""
        self._cut_target(keep)
        self.mirror.wait_leg(self.source, "dropped", "unreachable")
        self.wait_for_writes(50)
        self._stop_writers()
        self.mirror.start(self.target)
        self.start_writers(REJOIN_BLOCKS)

    def restart_target(self, keep: KeepPolicy) -> None:
        """Cut the target's power and restart it at once, so that the source resends its writes without a
        resync.
        """
        self._cut_target(keep)
        self.mirror.start(self.target)

    def start_writers(self, blocks: int) -> None:
        """Start a run of the writers on the source."""
        first = self.history.start_run()
        argv = (*PROGRAM, "write", DEVICE, str(blocks), str(first))
        self._writers = self.lab.guests[self.source].spawn(*argv, log=f"writers.{first}")

    def wait_for_writes(self, more: int) -> None:
        """Wait until `more` additional writes have been acknowledged."""

        def acknowledged() -> int:
            assert self._writers.running, self._writers.output[-2_000:]
            return self._writers.output.count("\n")

        wanted = acknowledged() + more
        wait_until(lambda: acknowledged() >= wanted, TIMEOUT_S, f"{more} more writes are acknowledged")

    def check_rejoin(self) -> None:
        """Let the target rejoin under load, then compare the idle legs with the history and each other."""
        self.wait_for_writes(50)
        resync = self.mirror.wait_leg(self.source, "in-sync")["last_resync"]
        self.mirror.wait_requested_set(self.source, NODES)
        self.wait_for_writes(50)
        self._stop_writers()
        self.rejoins[resync["kind"] if resync != self._last_resync else "none"] += 1
        one, other = (self._read_leg(node) for node in NODES)
        assert self.history.lost_blocks(one) == self.history.lost_blocks(other) == []
        assert self.history.diverged_blocks(one, other) == []
        differing = sum(left != right for left, right in zip(one, other, strict=True))
        self.reordered_blocks = max(self.reordered_blocks, differing)

    def settle(self) -> None:
        """Wait until md has cleared the bitmaps, so that the next rejoin depends on the bits of one run."""
        wait_settled([self.lab.disk(self.source), self.lab.disk(self.target)], 0)
        self._last_resync = self.mirror.leg(self.source)["last_resync"]

    def _cut_target(self, keep: KeepPolicy) -> None:
        self.history.record(self._writers.output)
        self.lab.power_cut(self.target, keep)
        assert self.history.lost_blocks(self._read_leg(self.target)) == [], "lost on the target's disk"

    def _take_over(self) -> None:
        self.history.record(self._writers.output)
        self.source, self.target = self.target, self.source
        self.mirror.promote(self.source, in_sync=NODES)
        ids = self.lab.guests[self.source].run(*PROGRAM, "read", DEVICE, str(BLOCKS), timeout_s=TIMEOUT_S)
        assert self.history.lost_blocks([int(word) for word in ids.split()]) == [], "lost in the takeover"
        self.mirror.start(self.target)
        self.start_writers(REJOIN_BLOCKS)

    def _stop_writers(self) -> None:
        self._writers.stop(TIMEOUT_S)
        assert self._writers.wait(0) == 0, self._writers.output[-2_000:]
        wait_until(
            lambda: self._writers.output.endswith("stopped\n"), TIMEOUT_S, "all acknowledgements arrive"
        )
        self.history.record(self._writers.output.removesuffix("stopped\n"))

    def _read_leg(self, node: str) -> list[int]:
        image = self.lab.disk(node)
        return list(read_ids(image, BLOCKS, read_image(image).superblock.data_offset_bytes))


@pytest.fixture
def lab(built: None, request: pytest.FixtureRequest) -> Iterator[VmLab]:
    """Provide two new running guests."""
    with VmLab(NODES, DISK_MB, kind=DEFAULT_GUEST) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        yield lab


def check_durability(lab: VmLab, batch: range) -> None:
    """Create a mirror, make a batch of power cuts, and assert that no acknowledged write is lost."""
    cuts = PowerCuts(lab)
    chance = random.Random(1 + batch.start)
    kinds = (cuts.cut_both, cuts.cut_target, cuts.cut_source, cuts.restart_target)
    for number in batch:
        cut = kinds[number % len(kinds)]
        cuts.settle()
        cuts.start_writers(BLOCKS)
        cuts.wait_for_writes(chance.randrange(200, 1_000))
        cut(some(seed=number) if number % 3 else nothing)
        cuts.check_rejoin()
        print(f"cut {number + 1}, {cut.__name__}: {len(cuts.history.writes)} writes so far", flush=True)
    assert cuts.history.overlaps > 0, "no concurrent writes overlapped"
    print(
        f"{len(batch)} cuts, {len(cuts.history.writes)} acknowledged writes, "
        f"{cuts.history.overlaps} overlapping; "
        f"resyncs: {dict(cuts.rejoins)}; the legs differed in at most {cuts.reordered_blocks} blocks"
    )


@pytest.mark.parametrize("batch", batches(KILLS), ids=batch_name)
def test_power_cuts_under_overlapping_writers_lose_no_acknowledged_write(lab: VmLab, batch: range) -> None:
    check_durability(lab, batch)


@pytest.mark.long
def test_disk_server_without_sync_fails_durability_check(lab: VmLab) -> None:
    """This negative control edits the server in the target's overlay, so the checkout stays unchanged."""
    target = lab.guests[NODES[1]]
    code = target.read(direct_disk.__file__)
    assert "os.O_DSYNC" in code, "the server now syncs in another way, which this test must remove"
    target.run("sed", "--in-place", "s/os.O_DSYNC/0/", direct_disk.__file__)
    with pytest.raises(AssertionError, match="lost in the takeover"):
        check_durability(lab, range(1))
