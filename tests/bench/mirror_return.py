"""Measure what a returning replica of a busy 1 TiB mirror needs, and how long a failover with a mirror takes.

The guests run at their own speed. KAGE_KERNEL selects another kernel for the returns.
"""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.bench.figures import Figure, medians
from tests.bench.volume import VolumeGuest
from tests.lab.guest import Guest, poll_until
from tests.lab.lab import NODES, VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.mirrored_cluster import OTHER, TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.lab.test_pgbench import WITHOUT_DATABASE
from tests.machines.reference import RESOURCE

GIB, DISK_GIB = 1 << 30, 1024
RATE, ABSENCE_S, WARM_UP_S = 200, 120, 25
TIMEOUT_S = 900
_FIO = (
    "fio --name=application --thread --direct=1 --clocksource=clock_gettime --eta=never --norandommap "
    f"--randrepeat=0 --rw=randwrite --bs=8k --size={DISK_GIB - 1}g --filename=/dev/md/dir1"
)
_PACED, _FULL_LOAD = f"--numjobs=4 --rate_iops={RATE // 4}", "--numjobs=32"


class BusyMirror:
    """A mirror of two guests, which an application writes all over."""

    def __init__(self, lab: VmLab) -> None:
        self.lab, self.kit, (self.source, self.target) = lab, MirrorLab(lab, tls=True), NODES
        self.kit.dead_after_ms = 20_000
        self.kit.set_up_without_resync()

    def load(self, options: str = _PACED) -> str:
        """Let the application write until its bitmap is steady, and describe the rate that it has reached."""
        guest = self.lab.guests[self.source]
        self._fio = guest.spawn(*f"{_FIO} {options} --time_based --runtime=1h".split(), log="application")
        time.sleep(WARM_UP_S - 10)
        if options == _FULL_LOAD:  # The guests of a busy host do not reach the rate that heats the pages.
            poll_until(self._read_hot_bytes, TIMEOUT_S, "the load has made pages hot")
        before, started_at = self._count_writes(), time.monotonic()
        time.sleep(10)
        rate = (self._count_writes() - before) / (time.monotonic() - started_at)
        hot_gib = self._read_hot_bytes() / GIB
        return f"Linux {guest.run('uname', '-r').strip()}, {rate:.0f} writes/s, {hot_gib:.0f} GiB hot"

    def unload(self) -> None:
        """Stop the application."""
        self._fio.send(signal.SIGKILL)
        self._fio.wait(TIMEOUT_S)

    def switch_over(self) -> int:
        """Swap the roles, start the application at once, and return the bytes that were resynced."""
        self.unload()
        self.kit.call(self.source, "remove")
        self.kit.call(self.source, "stand_by")
        self.source, self.target = self.target, self.source
        self.kit.promote(self.source, in_sync=NODES, awaited=(self.target,))
        self.load()
        return self._read_resync_bytes()

    def reboot_target(self) -> int:
        """Cut the target's power, and return the size of its resync after an absence."""
        self.lab.power_cut(self.target)
        self.kit.wait_requested_set(self.source, [self.source])
        self.unload()
        return self._return_target()

    def crash_source(self) -> int:
        """Cut the source's power, fail over, and return the size of that node's resync after an absence."""
        self.lab.power_cut(self.source)
        self.source, self.target = self.target, self.source
        self.kit.promote(self.source, in_sync=NODES)
        return self._return_target()

    def _return_target(self) -> int:
        missed = f"--ioengine=libaio --iodepth=32 --io_size={RATE * ABSENCE_S * 8192}"
        self.lab.guests[self.source].run(*f"{_FIO} {missed}".split(), timeout_s=TIMEOUT_S)
        self.kit.control(self.source, "throttle", bytes_per_s="1024")
        self.kit.start(self.target)
        poll_until(lambda: self.kit.leg(self.source).get("bytes_left"), TIMEOUT_S, "the resync has started")
        return int(self.kit.leg(self.source)["bytes_left"])

    def _read_resync_bytes(self) -> int:
        poll_until(lambda: self.kit.leg(self.source)["last_resync"], TIMEOUT_S, "the resync has ended")
        return int(self.kit.leg(self.source)["last_resync"]["bytes"])

    def _read_hot_bytes(self) -> int:
        return int(self.kit.call(self.source, "details")["bitmap"]["hot_bytes"])

    def _count_writes(self) -> int:
        return int(self.lab.guests[self.source].shell("cat /sys/block/md*/stat").split()[4])


@contextmanager
def _busy_mirror() -> Iterator[BusyMirror]:
    with VmLab(NODES, DISK_GIB << 10, kind=Guest if Guest.kernel_package else VolumeGuest) as lab:
        lab.start(timeout_s=TIMEOUT_S)
        yield BusyMirror(lab)


def resync_sizes() -> Iterator[Figure]:
    """Measure the resync after a switchover, a reboot of the target and a crash of the source."""
    with _busy_mirror() as mirror:
        load = mirror.load()
        yield Figure("resync after a switchover", "GiB", (mirror.switch_over() / GIB,), 0.25, load)
        yield Figure("resync after the target's reboot", "GiB", (mirror.reboot_target() / GIB,), 16, load)
    for title, options, budget_gib in (("", _PACED, 75), (" at full load", _FULL_LOAD, None)):
        with _busy_mirror() as mirror:
            load = mirror.load(options)
            size_gib = mirror.crash_source() / GIB
            yield Figure(f"resync after the source's crash{title}", "GiB", (size_gib,), budget_gib, load)


def failovers(times: int) -> Iterator[Figure]:
    """Measure the failover of real agents with XFS on a 100 GiB mirror, for each kind of bitmap."""
    for kind, parameters in (("fine", {}), ("coarse", {"bitmap_chunk_kib": 64 << 10})):
        resource = f"{RESOURCE}.{TAG}"
        settings = {**WITHOUT_DATABASE, resource: {**WITHOUT_DATABASE[resource], **parameters}}
        timelines = []
        with MirroredCluster(settings, "xfs", VolumeGuest, 100 << 10) as cluster:
            cluster.set_up(owner := NODES[0])
            for _ in range(times):
                standby = OTHER[owner]
                cluster.wait_until(
                    lambda: cluster.hierarchy(standby).nodes[standby].eligible,  # noqa: B023
                    WAIT_TIMEOUT_S,
                    "the standby is eligible",
                )
                cluster.power_cut(owner)
                cluster.wait_in_service(owner := standby, WAIT_TIMEOUT_S)
                timelines.append(cluster.timelines(owner, limit=1)[0])
                cluster.wait_in_sync(owner)
        steps = medians([[(step.name, step.length_ms) for step in line.steps] for line in timelines])
        totals = tuple(line.total_ms / 1_000 for line in timelines)
        yield Figure(f"failover with a {kind} bitmap", "s", totals, details=steps)
