"""Compare the write performance of the mirror with DRBD protocol C and the bare disk, on a model of EBS.

docs/development/benchmarks.md describes the method. Each device is measured in a new pair of guests, one pair
at a time.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.bench.ebs_pair import Observation, ebs_pair
from tests.bench.figures import Figure
from tests.bench.mirror_resync import LOADS, resync_under_load
from tests.bench.mirror_table import Cell, Comparison, markdown
from tests.bench.replicators import BareDisk, Drbd, Mirror
from tests.lab import image

SCALE = int(os.environ.get("KAGE_BENCH_SCALE", "100"))
ASYNC_SCALE, ASYNC_ROUND_TRIP_S, ASYNC_MIN_RATIO = 10, 0.010, 3.0
SMALL_GIB, WORKING_SET_GIB, LARGE_GIB = 20, 19, 1024
SCATTERED_WRITES, SEQUENTIAL_MIB = 1_000, 250
BLOCK_BYTES = 4_096
RAMP_S = 2  # The time for queues to fill and for TCP to open its window.
BACKLOG_RAMP_S = 10  # Twice the default `max_lag_time`.
_RANDOM = "--rw=randwrite --bs=4k --randrepeat=0"
_QD1, _QD32 = "--ioengine=psync", "--ioengine=libaio --iodepth=32"
_COMMIT = f"--rw=write --bs=4k {_QD1} --fdatasync=1 --size=1g"
_SEQUENTIAL = "--rw=write --bs=1m --ioengine=libaio --iodepth=4"
_WORKING_SET = f"--size={WORKING_SET_GIB}g"

Device = BareDisk | Drbd | Mirror


@dataclass(frozen=True)
class Workload:
    """A write workload on which the mirror is compared with DRBD. Each workload is one row of the result
    table.
    """

    title: str
    fio: str | None  # The fio options, or None to measure a full resync.
    min_ratio: float | None = None
    disk_gib: int = SMALL_GIB
    unit: str = "1/s"
    per_write: float = 1.0  # The amount of `unit` that one write per second equals.
    ramp_s: int = RAMP_S
    heats: bool = False  # Whether the load would move all pages of the mirror's bitmap to RAM.


# These are measured in order, and the order matters: the full resync leaves the target out of sync.
WORKLOADS = {
    "qd1": Workload("4 KiB random, QD1, 19 GiB", f"{_RANDOM} {_QD1} {_WORKING_SET}"),
    "qd32": Workload("4 KiB random, QD32, 19 GiB", f"{_RANDOM} {_QD32} {_WORKING_SET}", 0.8),
    "commit": Workload("append + fdatasync", _COMMIT, 0.85),
    "sequential": Workload(
        "sequential, 1 MiB, QD4", f"{_SEQUENTIAL} {_WORKING_SET}", 0.6, unit="MB/s", per_write=1.048576
    ),
    "full-copy": Workload("full copy", None, 0.4, unit="MB/s"),
    # md blocks the submitter for a bitmap update before each write, so the queue fills slowly.
    "cold-qd32": Workload(
        "cold 1 TiB, one submitter, QD32", f"{_RANDOM} {_QD32}", None, LARGE_GIB, ramp_s=15
    ),
    "cold-writers": Workload("cold 1 TiB, 32 writers", f"{_RANDOM} {_QD1} --numjobs=32", 0.4, LARGE_GIB),
    "scattered-qd1": Workload("scattered over 1 TiB, QD1", f"{_RANDOM} {_QD1}", 0.7, LARGE_GIB),
    "scattered-qd32": Workload(
        "scattered over 1 TiB, one submitter, QD32", f"{_RANDOM} {_QD32}", None, LARGE_GIB, heats=True
    ),
    "scattered-writers": Workload(
        "scattered over 1 TiB, 32 writers", f"{_RANDOM} {_QD1} --numjobs=32", 1.0, LARGE_GIB, heats=True
    ),
}
ROWS = (*WORKLOADS, *LOADS, "async", "rejoin")


def figures(rows: Sequence[str], seconds: int) -> Iterator[Figure]:
    """Measure the named rows of the result table, running each workload on each device for `seconds`."""
    try:
        _require_tools()
    except image.LabUnavailableError as reason:
        print(f"mirror: not measured: {reason}")
        return
    devices, modes = list[Comparison](), list[Comparison]()
    for disk_gib in (SMALL_GIB, LARGE_GIB):
        chosen = [load for row, load in WORKLOADS.items() if row in rows and load.disk_gib == disk_gib]
        for comparison in _compare_devices(chosen, disk_gib, seconds) if chosen else ():
            devices.append(comparison)
            yield from comparison.figures()
    resyncs = list[Comparison]()
    for comparison in _compare_resyncs(rows, 4 * seconds):
        resyncs.append(comparison)
        yield from comparison.figures()
    if "async" in rows:
        modes.append(_compare_modes(seconds))
        yield from modes[0].figures()
    if "rejoin" in rows:
        yield from _rejoin_cost()
        yield from _rejoin_cost(bitmap_chunk_kib=64 << 10)
    for table in filter(None, (devices, resyncs, modes)):
        print(f"\n{markdown(table)}")


def _compare_resyncs(rows: Sequence[str], seconds: int) -> Iterator[Comparison]:
    for row, load in LOADS.items():
        if row in rows:
            yield from resync_under_load(load, SCALE, seconds)


def _require_tools() -> None:
    image.require()
    if missing := [program for program in ("fio", "drbdadm") if not shutil.which(program)]:
        raise image.LabUnavailableError(
            f"{' and '.join(missing)} not found: run `requirements/bootstrap.sh bench`"
        )


def _compare_devices(workloads: Sequence[Workload], disk_gib: int, seconds: int) -> list[Comparison]:
    cells: dict[Workload, dict[str, Cell]] = {workload: {} for workload in workloads}
    for kind in (BareDisk, Drbd, Mirror):
        with ebs_pair(disk_gib, SCALE) as pair:
            device = kind(pair)
            if disk_gib == SMALL_GIB:
                _warm_up(device)
            for workload in workloads:
                if workload.heats and isinstance(device, Mirror):
                    device.heat(f"{_RANDOM} {_QD1} --numjobs=32", (LARGE_GIB - 1) << 30)
                if workload.fio is not None:
                    rate, observation = _measure_writes(device, workload.fio, workload.ramp_s, seconds)
                    cells[workload][device.name] = Cell(rate * workload.per_write, observation.cpu)
                elif not isinstance(device, BareDisk):
                    cells[workload][device.name] = _measure_full_resync(device, seconds)
    return [
        Comparison(workload.title, workload.unit, row, Mirror.name, Drbd.name, workload.min_ratio)
        for workload, row in cells.items()
    ]


def _warm_up(device: Device) -> None:
    """Write once to each region of the working set that `device` tracks, to activate it as a steady load
    would.
    """
    if isinstance(device, Mirror):
        device.heat(f"{_RANDOM} {_QD32} {_WORKING_SET}", WORKING_SET_GIB << 30)
    elif device.region_bytes:
        regions = -(-(WORKING_SET_GIB << 30) // device.region_bytes)
        stride = f"--rw=write:{device.region_bytes - BLOCK_BYTES} --io_size={regions * BLOCK_BYTES}"
        device.pair.write(device.device, f"{stride} --bs=4k {_QD32} {_WORKING_SET}")


def _measure_writes(device: Device, options: str, ramp_s: int, seconds: int) -> tuple[float, Observation]:
    with device.pair.modelled():
        result = device.pair.measure_writes(device.device, options, ramp_s, seconds)
    device.require_in_sync()
    return result


def _measure_full_resync(device: Drbd | Mirror, seconds: int) -> Cell:
    with device.full_resync():
        # A resync writes in bursts, so observe it for twice as long.
        observation = device.pair.observe(device.pair.target, 2 * RAMP_S, 2 * seconds)
    return Cell(observation.target_bytes_per_s / 1e6, observation.cpu)


def _compare_modes(seconds: int) -> Comparison:
    cells = {}
    for mode, ramp_s in (("sync", RAMP_S), ("async", BACKLOG_RAMP_S)):
        with ebs_pair(SMALL_GIB, ASYNC_SCALE, ASYNC_ROUND_TRIP_S) as pair:
            acknowledged, observation = _measure_writes(Mirror(pair, mode=mode), _COMMIT, ramp_s, seconds)
        # Writes that only add to the backlog must not count as throughput.
        replicated = observation.target_bytes_per_s / BLOCK_BYTES
        cells[mode] = Cell(
            min(acknowledged, replicated) if mode == "async" else acknowledged, observation.cpu
        )
    title = f"append + fdatasync, {ASYNC_ROUND_TRIP_S * 1e3:.0f} ms round trip"
    return Comparison(title, "1/s", cells, "async", "sync", ASYNC_MIN_RATIO)


def _rejoin_cost(**parameters: int) -> Iterator[Figure]:
    """Measure how much data sequential and scattered writes add to the next resync while the target is
    paused.

    The two write patterns use separate areas of the disk.
    """
    sequential = f"{_SEQUENTIAL} --offset={WORKING_SET_GIB}g --size={SEQUENTIAL_MIB}m"
    scattered = f"--rw=randwrite --bs=4k {_QD32} {_WORKING_SET} --io_size={SCATTERED_WRITES * BLOCK_BYTES}"
    patterns = {
        f"{SEQUENTIAL_MIB} MiB in sequence": sequential,
        f"{SCATTERED_WRITES} scattered writes": scattered,
    }
    with ebs_pair(SMALL_GIB, SCALE) as pair:
        mirror = Mirror(pair, **parameters)
        mirror.pause()
        for title, options in patterns.items():
            before = mirror.dirty_bytes()
            pair.write(mirror.device, options)
            added_mib = (mirror.dirty_bytes() - before) / (1 << 20)
            yield Figure(f"rejoin, {mirror.region_bytes >> 10} KiB chunks: {title}", "MiB", (added_mib,))
