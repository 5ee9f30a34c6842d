"""Measure the copy of `kage protect --data` and `kage unprotect` beside rsync, on the same trees."""

import os
import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from agent.guided.hosts.tree_copy import TIMESTAMP_MARGIN_NS, TreeCopy, differs, estimate_last_pass
from agent.guided.hosts.tree_scan import measure, walk
from tests.bench.figures import Figure

RSYNC = ("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete")
FILE_BYTES = 1_000
LAST_PASSES = 3
RATIO_BUDGET = 1.5
MEMORY_BUDGET_BYTES = 500


class Cost(NamedTuple):
    """The duration of one pass, and its CPU time in all processes."""

    wall_s: float
    cpu_s: float


class Comparison(NamedTuple):
    """The passes of both tools over one tree. The first pass of each is the live one."""

    own: list[Cost]
    rsync: list[Cost]
    estimates_s: list[float]
    memory_bytes: int
    replacement: Cost  # The product's last pass after every file has changed.


def figures(files: int, large_mib: int) -> Iterator[Figure]:
    """Yield the figures for many small files in two layouts, and for three large files."""
    yield from _measure_small_files(f"{files:,} files", files, per_directory=1_000)
    yield from _measure_small_files(f"{files:,} files, a directory for each", files, per_directory=1)
    result = _compare_on(partial(_create_large_files, size_mib=large_mib))
    yield _compare_cpu(f"3 files of {large_mib:,} MiB", result)


def _measure_small_files(label: str, files: int, *, per_directory: int) -> Iterator[Figure]:
    result = _compare_on(partial(_create_small_files, files=files, per_directory=per_directory))
    yield _compare_cpu(label, result)
    for clock, name in (("wall_s", "duration"), ("cpu_s", "CPU time")):
        own, rsync = ([getattr(cost, clock) for cost in costs[1:]] for costs in (result.own, result.rsync))
        ratios = tuple(mine / theirs for mine, theirs in zip(own, rsync, strict=True))
        note = f"{median(own):.2f} s; rsync {median(rsync):.2f} s"
        yield Figure(f"{label}: last pass, {name}", "of it", ratios, RATIO_BUDGET, note)
    shares = [
        estimate / cost.wall_s for estimate, cost in zip(result.estimates_s, result.own[1:], strict=True)
    ]
    errors = tuple(max(share, 1 / share) for share in shares)
    note = f"the plan estimates {median(result.estimates_s):.2f} s"
    yield Figure(f"{label}: error of the estimate", "of it", errors, RATIO_BUDGET, note)
    factor = result.replacement.cpu_s / median(cost.cpu_s for cost in result.own[1:])
    yield Figure(f"{label}: last pass if all have changed", "of it", (factor,), None, "CPU time")
    entry_bytes = result.memory_bytes / (files + files // per_directory)
    note = f"for each file or directory; {result.memory_bytes / 2**20:.0f} MiB in all"
    yield Figure(f"{label}: memory", "B", (entry_bytes,), MEMORY_BUDGET_BYTES, note)


def _compare_cpu(label: str, result: Comparison) -> Figure:
    own, rsync = (sum(cost.cpu_s for cost in costs[:2]) for costs in (result.own, result.rsync))
    note = f"{own:.1f} s; rsync {rsync:.1f} s"
    return Figure(f"{label}: both passes, CPU time", "of it", (own / rsync,), RATIO_BUDGET, note)


def _create_small_files(source: Path, *, files: int, per_directory: int) -> None:
    content = os.urandom(FILE_BYTES)
    for number in range(files):
        group = number // per_directory
        directory = source / f"{group // 1_000:03}" / f"{group:06}"
        if number % per_directory == 0:
            directory.mkdir(parents=True)
        (directory / f"upload-{number:07}.jpg").write_bytes(content)


def _create_large_files(source: Path, *, size_mib: int) -> None:
    content = os.urandom(1 << 20)
    for number in range(3):
        with (source / str(number)).open("wb") as file:
            file.writelines(content for _ in range(size_mib))


@contextmanager
def _new_filesystem() -> Iterator[Path]:
    """Mount an empty ext4 image, which is much faster to discard than a million files."""
    with TemporaryDirectory() as folder:
        image, point = Path(folder, "image"), Path(folder, "mount")
        point.mkdir()
        subprocess.run(["mkfs.ext4", "-q", "-N", "1500000", image, "16G"], check=True, capture_output=True)
        subprocess.run(["mount", "-o", "loop", image, point], check=True)
        try:
            yield point
        finally:
            subprocess.run(["umount", point], check=True)


def _compare_on(create: Callable[[Path], None]) -> Comparison:
    with _new_filesystem() as folder:
        (source := folder / "source").mkdir()
        create(source)
        _flush(source)
        time.sleep(TIMESTAMP_MARGIN_NS / 1e9)
        # Only a new process has a peak of memory that belongs to this copy.
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            return pool.submit(_compare, source).result()


def _compare(source: Path) -> Comparison:
    target = source.with_name("copy")
    copy = TreeCopy(source, target, lambda _: None)
    run_rsync = partial(subprocess.run, [*RSYNC, f"{source}/", source.with_name("rsync")], check=True)
    before_bytes = _read_peak_memory()
    measure(source)
    own, rsync, estimates_s = list[Cost](), list[Cost](), list[float]()
    for make_pass in (copy.copy_live, *[copy.copy_idle] * LAST_PASSES):
        estimates_s.append(estimate_last_pass(source))
        own.append(_time(make_pass))
        _flush(source)
        rsync.append(_time(run_rsync))
        _flush(source)
    memory_bytes = _read_peak_memory() - before_bytes
    assert not differs(source, target)
    for name, info in walk(source):
        (source / name).chmod(info.st_mode)
    return Comparison(own, rsync, estimates_s[1:], memory_bytes, _time(copy.copy_idle))


def _time(work: Callable[[], object]) -> Cost:
    def read_cpu_s() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime

    started = Cost(time.monotonic(), read_cpu_s())
    work()
    return Cost(time.monotonic() - started.wall_s, read_cpu_s() - started.cpu_s)


def _read_peak_memory() -> int:
    """Return the peak resident size in bytes. That of `getrusage` would include the parent's."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) << 10


def _flush(path: Path) -> None:
    subprocess.run(["sync", "--file-system", path], check=True)
