"""Harness for a mirror with large chunks under overlapping writers, whose target leaves and returns."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations
from typing import Any

from tests.lab import block_writers, fine_traps
from tests.lab.block_writers import BLOCK_BYTES, read_ids
from tests.lab.disk import some
from tests.lab.guest import Guest, GuestProcess, poll_until
from tests.lab.lab import NODES, STABLE_GUEST, VmLab
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import DEAD_AFTER_MS, MirrorLab, live_pids, wait_settled
from tests.lab.write_history import WriteHistory
from tests.lab.writes import TIMEOUT_S
from tests.machines.machine import PROJECT, WaitTimeoutError, wait_until
from tests.released.checkout import checkout
from tests.support.logs import tails

DEVICE, DISK_MB, CHUNK_KIB = "/dev/md/dir1", 200, 16 << 10
BLOCKS = (180 << 20) // BLOCK_BYTES
FEW_BLOCKS = 1_024  # Writes during a rejoin stay here, so that they do not hide blocks that were not copied.
_BURST_MS = 500
# The writers have a low priority, because they would starve the kit on the single core of a guest.
_PROGRAM = ("nice", "-n", "15", sys.executable, "-I", "-S", block_writers.__file__)
_DESCRIBE_STALL = """
cat /proc/mdstat
grep . /sys/block/{md,nbd0,vd}*/inflight /sys/block/md*/md/{array_state,suspend_hi,dev-*/state} || true
dmesg --clear
echo w >/proc/sysrq-trigger
dmesg
"""


class RecordedMirror:
    """A mirror in service on its first node, with the acknowledged writes recorded on the host."""

    def __init__(self, lab: VmLab, dead_after_ms: int = DEAD_AFTER_MS, **parameters: Any) -> None:
        self.lab, self.mirror = lab, MirrorLab(lab, bitmap_chunk_kib=CHUNK_KIB, **parameters)
        self.mirror.dead_after_ms = dead_after_ms
        self.source, self.target = lab.nodes[:2]
        self.history = WriteHistory()
        self._writers: GuestProcess | None = None
        self._cuts = 0
        # To save CPU time, the writers work in bursts, and the target leaves by a partition and not a reboot.
        self.is_light = False
        if len(lab.nodes) == len(NODES):
            self.mirror.set_up_without_resync()
        else:
            self._set_up_with_resync()
        self.write(FEW_BLOCKS)  # md records a cleared bitmap only after a write.
        self.stop_writers()

    @property
    def guest(self) -> Guest:
        """Return the source's guest."""
        return self.lab.guests[self.source]

    @property
    def log(self) -> str:
        """Return the log of the source's current driver."""
        return self.mirror.drivers[self.source].output

    def leg(self) -> dict[str, Any]:
        """Return the source's report on the target."""
        return self.mirror.leg(self.source, self.target)

    def write(self, blocks: int) -> None:
        """Restart the writers on the first `blocks` blocks, and wait for some acknowledgements."""
        self.stop_writers()
        first = self.history.start_run()
        argv = (*_PROGRAM, "write", DEVICE, str(blocks), str(first), str(_BURST_MS * self.is_light))
        self._writers = self.guest.spawn(*argv, log=f"writers.{first}")
        self.wait_for_writes()

    def wait_for_writes(self) -> None:
        """Wait until further writes have been acknowledged, and assert that none has failed."""
        more = 20 if self.is_light else 60

        def count() -> int:
            assert self._writers is not None
            assert self._writers.running, self._writers.output[-2_000:]
            return self._writers.output.count("\n")

        wanted = count() + more
        wait_until(lambda: count() >= wanted, TIMEOUT_S, f"{more} more writes are acknowledged")

    def stop_writers(self) -> None:
        """Stop the writers, and assert that none of their writes has failed."""
        if (writers := self._writers) is not None:
            writers.stop(TIMEOUT_S)
            assert writers.wait(0) == 0, writers.output[-2_000:]
            wait_until(lambda: writers.output.endswith("stopped\n"), TIMEOUT_S, "all acknowledgements arrive")
            self.history.record(writers.output.removesuffix("stopped\n"))
            self._writers = None

    def cut(self, node: str) -> None:
        """Cut a node's power, which loses a random part of its unflushed writes."""
        self._cuts += 1
        self.lab.power_cut(node, some(seed=self._cuts))
        if node == self.source and self._writers is not None:
            self.history.record(self._writers.output)
            self._writers = None

    def take_target_away(self) -> None:
        """Make the target unreachable."""
        if self.is_light:
            self.lab.cut(self.target)
        else:
            self.cut(self.target)

    def bring_target_back(self) -> None:
        """Undo `take_target_away`."""
        if self.is_light:
            self.lab.heal()
        else:
            self.mirror.start(self.target)

    def settle(self) -> None:
        """Wait until md has cleared every bit, so that old bits cannot hide a lost one."""
        # A short delay also makes md clear an unprotected bit before the test's next fault.
        self.guest.shell("echo 1 | tee /sys/block/md*/md/bitmap/time_base")
        wait_settled([self.lab.disk(self.source)], 0)

    def restart_agent(self, in_sync: Sequence[str]) -> None:
        """Kill the source's driver if it runs, and start another whose voters hold the set `in_sync`."""
        if self.mirror.drivers[self.source].running:
            self.mirror.kill_driver(self.source)
        self.mirror.start_driver(self.source)
        self.mirror.call(self.source, "voters", in_sync=in_sync)
        self.mirror.call(self.source, "attend")

    def boot_source(self) -> None:
        """Boot the source, and bring the mirror in service there without the target."""
        self.lab.start(self.source)
        self.mirror.start_driver(self.source)
        self.mirror.promote(self.source, in_sync=self.without_target)

    @property
    def without_target(self) -> tuple[str, ...]:
        """Return all nodes except the target."""
        return tuple(node for node in self.lab.nodes if node != self.target)

    def install_release(self, node: str, commit: str) -> None:
        """Make the node's next driver run the code of a release, until the guest reboots."""
        for package in ("agent", "recovery_kits"):
            self.lab.guests[node].run(
                "mount", "--bind", str(checkout(commit) / package), str(PROJECT / package)
            )

    def arm(self, trap: str) -> None:
        """Set a trap on the source; see `fine_traps` and `recording_traps`."""
        self.guest.write(str(fine_traps.ARMED), trap)

    def wait_trapped(self) -> None:
        """Wait until a process has stopped at the trap."""
        poll_until(lambda: fine_traps.SPRUNG.name in self.guest.run("ls", "/run"), TIMEOUT_S, "trapped")

    def open_trap(self) -> None:
        """Let a trapped process continue."""
        self.guest.run("rm", "-f", str(fine_traps.SPRUNG))

    def signal_helpers(self, signal: str, *names: str) -> None:
        """Send a signal to the source's helper processes with these names, of which one must be running."""
        pids = [pid for name in names for pid in live_pids(self.guest, name)]
        assert pids, f"none of {names} is running, so this fault would have no effect"
        self.guest.run("kill", f"-{signal}", *pids, check=False)

    def check_rejoin(self) -> dict[str, Any]:
        """Wait until all replicas are in sync, check their data, and return the target's last resync."""
        if self._writers is None:
            self.write(FEW_BLOCKS)
        self.mirror.wait_requested_set(self.source, self.lab.nodes)
        self.wait_for_writes()
        self.stop_writers()
        # A read waits for the backlog of an async relay.
        read = "dd if=/dev/${leg##*/} iflag=direct count=1 of=/dev/null"
        self.guest.shell(f"for leg in /sys/block/md*/slaves/nbd*; do {read}; done", TIMEOUT_S)
        legs = [self.read_leg(node) for node in self.lab.nodes]
        assert [self.history.lost_blocks(leg) for leg in legs] == [[]] * len(legs), "lost writes"
        for one, other in combinations(legs, 2):
            assert self.history.diverged_blocks(one, other) == []
        state = self.guest.shell(
            "cd -P /sys/block/md*/md/dev-[vd]*/..; cat degraded raid_disks suspend_hi"
        ).split()
        assert state == ["0", str(len(legs)), "0"]
        resync: dict[str, Any] = self.leg()["last_resync"]
        return resync

    def read_leg(self, node: str) -> list[int]:
        """Return the id of the write in each block of a node's disk."""
        image = self.lab.disk(node)
        return list(read_ids(image, BLOCKS, read_image(image).superblock.data_offset_bytes))

    def _set_up_with_resync(self) -> None:
        mirror = self.mirror
        for node in self.lab.nodes:
            mirror.start_driver(node)
        mirror.control(self.source, "create")
        assert (job := mirror.wait_job(self.source))["state"] == "done", job
        for node in self.lab.nodes[1:]:
            mirror.call(node, "stand_by")
        mirror.promote(self.source, in_sync=(self.source,))
        mirror.wait_requested_set(self.source, self.lab.nodes)


@contextmanager
def recorded_mirror(nodes: Sequence[str] = NODES, **parameters: Any) -> Iterator[RecordedMirror]:
    """Provide a new mirror with the given kit parameters, and print the guests' logs afterwards."""
    with VmLab(tuple(nodes), DISK_MB, kind=STABLE_GUEST) as lab:
        try:
            lab.start()
            yield RecordedMirror(lab, **parameters)
        except WaitTimeoutError:
            for name, guest in lab.guests.items():
                if guest.on:
                    print(f"--- {name}", guest.shell(_DESCRIBE_STALL), sep="\n")
            raise
        finally:
            for log in sorted(lab.logs.glob("*.hands.*")):
                print(f"--- {log.name}", log.read_text(), sep="\n")
            print(tails(lab.logs))
