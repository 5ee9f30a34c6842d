"""Two User-Mode Linux guests whose disks and network follow a slowed-down model of Amazon EBS.

Every delay is `scale` times longer and every throughput limit `scale` times lower than in the model, so that
results are limited by latency and not by the guests' CPU time. All measured rates are multiplied by `scale`
to convert them back to the model's time.
"""

import signal
import time
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from tests.bench.cpu_load import FILES, CpuLoad, CpuTimes
from tests.bench.volume import Performance, VolumeGuest
from tests.lab.lab import NODES, VmLab
from tests.machines.machine import wait_until

SOURCE, TARGET = NODES
DISK = "/dev/vda"
EBS = Performance(latency_s=0.001, iops=16_000, bytes_per_s=1e9)
ROUND_TRIP_S = 0.001
TIMEOUT_S = 600.0
_LOG = "/run/fio"
_FIO = (
    *("fio", "--name=bench", "--thread", "--direct=1", "--clocksource=clock_gettime", "--eta=never"),
    "--norandommap",
)
# TCP slow start would take `scale` times longer, so start with large buffers and do not repeat it after idle.
_PREPARE = """
echo none >/sys/block/vda/queue/scheduler
cd /proc/sys/net/ipv4
echo 0 >tcp_slow_start_after_idle
echo reno >tcp_congestion_control
for buffer in tcp_rmem tcp_wmem; do
    read -r minimum _ maximum <<<"$(cat $buffer)"
    echo $minimum $maximum $maximum >$buffer
done
modprobe sch_netem
"""


@dataclass(frozen=True)
class Observation:
    """The disks' write rates and the CPU load, as measured by the host during one interval of a workload."""

    target_bytes_per_s: float  # The write rate of the target's disk, converted to the model's time.
    source_bytes_per_s: float
    seconds: float  # The length of the interval in the model's time.
    cpu: CpuLoad


class EbsPair:
    """The running source and target guests. Their disks and network are delayed only inside `modelled()`."""

    def __init__(self, lab: VmLab, scale: int, round_trip_s: float) -> None:
        self.lab, self.scale, self._round_trip_s = lab, scale, round_trip_s
        self.source, self.target = (cast(VolumeGuest, lab.guests[node]) for node in NODES)
        self.volume = EBS  # the model of both disks

    def on_both(self, script: str) -> None:
        """Run a shell script in each guest."""
        for guest in (self.source, self.target):
            guest.shell(script, TIMEOUT_S)

    @contextmanager
    def modelled(self) -> Iterator[None]:
        """Apply the scaled model to both disks and to the network."""
        scale, volume = self.scale, self.volume
        slowed = Performance(volume.latency_s * scale, volume.iops / scale, volume.bytes_per_s / scale)
        self._apply(slowed, self._round_trip_s * scale)
        yield
        self._apply(None, 0)

    def _apply(self, performance: Performance | None, round_trip_s: float) -> None:
        self.source.data.performance = self.target.data.performance = performance
        netem = f"netem delay {round(round_trip_s / 2 * 1e6)}us limit 100000"
        self.on_both(f"for device in eth0 eth1; do tc qdisc replace dev $device root {netem}; done")

    def write(self, device: str, options: str) -> None:
        """Run fio on the source."""
        self.source.run(*_FIO, f"--filename={device}", *options.split(), timeout_s=TIMEOUT_S)

    @contextmanager
    def loaded(self, device: str, options: str) -> Iterator[None]:
        """Run fio on the source for the duration of the block."""
        endless, before = ("--time_based", "--runtime=1h"), self.source.data.written_bytes
        fio = self.source.spawn(*_FIO, f"--filename={device}", *options.split(), *endless, log="application")
        wait_until(lambda: self.source.data.written_bytes > before, TIMEOUT_S, "fio writes")
        yield
        fio.send(signal.SIGKILL)

    def measure_writes(
        self, device: str, options: str, ramp_s: int, seconds: int
    ) -> tuple[float, Observation]:
        """Run fio for `ramp_s` plus `seconds`, and measure the interval after the ramp-up.

        Return the writes per second in the model's time, and the host's observation of the same interval.
        """
        timed = f"--time_based --runtime={ramp_s + seconds} --write_lat_log={_LOG} --per_job_logs=0"
        with ThreadPoolExecutor(1) as pool:
            fio = pool.submit(self.write, device, f"{options} {timed}")
            try:
                # The observation must end before fio does.
                observation = self.observe(self.source, ramp_s, seconds - 1)
            finally:
                fio.result()
        lines = self.source.shell(f"cat {_LOG}_lat.log; rm {_LOG}_*").splitlines()
        completions_s = sorted(int(line.partition(",")[0]) / 1_000 for line in lines)
        return steady_rate(completions_s, ramp_s, ramp_s + seconds) * self.scale, observation

    def observe(self, written: VolumeGuest, ramp_s: float, seconds: float) -> Observation:
        """Wait until guest `written` writes to its disk and `ramp_s` have passed, then measure for
        `seconds`.
        """
        before = written.data.written_bytes
        wait_until(lambda: written.data.written_bytes > before, TIMEOUT_S, f"{written.name} writes its disk")
        time.sleep(ramp_s)
        earlier = self._cpu_times()
        disks = self.target.data, self.source.data
        counts, start_s = [disk.written_bytes for disk in disks], time.monotonic()
        time.sleep(seconds)
        model_s = (time.monotonic() - start_s) / self.scale
        target, source = (
            (disk.written_bytes - then) / model_s for disk, then in zip(disks, counts, strict=True)
        )
        busy = (now.busy_since(then) for now, then in zip(self._cpu_times(), earlier, strict=True))
        return Observation(target, source, model_s, CpuLoad(*busy))

    def _cpu_times(self) -> list[CpuTimes]:
        guests = (guest.run("cat", *FILES) for guest in (self.source, self.target))
        host = "".join(Path(name).read_text() for name in FILES)
        return [CpuTimes.parse(text) for text in (*guests, host)]


def steady_rate(completions_s: Sequence[float], start_s: float, end_s: float) -> float:
    """Return the completions per second between the last completion before `start_s` and the last before
    `end_s`.

    A slowed-down run has few writes, so fio's own average is skewed by filling and draining the queue.
    """
    first, last = (bisect_right(completions_s, time_s) - 1 for time_s in (start_s, end_s))
    assert 0 <= first < last, f"too few writes completed for a rate: {completions_s[:10]}"
    return (last - first) / (completions_s[last] - completions_s[first])


@contextmanager
def ebs_pair(disk_gib: int, scale: int, round_trip_s: float = ROUND_TRIP_S) -> Iterator[EbsPair]:
    """Boot two new guests with empty, sparse disks."""
    with VmLab(NODES, disk_mb=disk_gib << 10, kind=VolumeGuest) as lab:
        lab.start()
        for tap in (f"{node}-{device}.p" for node in NODES for device in ("eth0", "eth1")):
            lab.vpc.run("ip", "link", "set", tap, "txqueuelen", "10000")  # no loss at a busy guest
        pair = EbsPair(lab, scale, round_trip_s)
        pair.on_both(_PREPARE)
        yield pair
