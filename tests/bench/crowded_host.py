"""Measure the filesystem kit on a host with many processes and mounts, beside a search with find(1).

The workload runs in its own PID and mount namespaces, and therefore ends with the benchmark. Needs root.
"""

import asyncio
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from recovery_kits.linux.obstacles import StopScope
from tests.bench.figures import Figure
from tests.kits.filesystem.sandbox import MountSandbox, sh
from tests.machines.machine import PROJECT

PROCESSES, MOUNTS = 5_000, 500
BUDGET_SEARCHES = 3
FIND, WARNING, UNMOUNT = "a search with find", "the search for the warning", "the unmount"
CROWD = f"""
for i in $(seq {MOUNTS}); do mkdir "$0/$i"; mount -n -t tmpfs tmpfs "$0/$i"; done
for i in $(seq {PROCESSES}); do sleep 3600 >/dev/null 2>&1 & done
"""


def figures(times: int) -> Iterator[Figure]:
    """Unmount a filesystem that one process keeps busy, `times` times."""
    with tempfile.TemporaryDirectory() as folder:
        # The shell is PID 1. It adopts the crowd, which thus does not count as a part of the agent.
        unshare = (
            "unshare",
            "--mount",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-ec",
            '"$@"; exit',
            "-",
        )
        command = (*unshare, sys.executable, "-m", __name__, folder, str(times))
        samples = json.loads(subprocess.check_output(command, cwd=PROJECT))
    for name, pairs in samples.items():
        budget_s = None if name == FIND else BUDGET_SEARCHES * median(cpu_s for cpu_s, _ in samples[FIND])
        cpu_s, elapsed_s = zip(*pairs, strict=True)
        yield Figure(
            f"crowded host, CPU time of {name}", "s", cpu_s, budget_s, f"{median(elapsed_s):.2f} s elapsed"
        )


async def _measure(folder: Path, times: int) -> dict[str, list[tuple[float, float]]]:
    """Return the CPU time and the elapsed time of each repetition of each step."""
    samples = defaultdict[str, list[tuple[float, float]]](list)

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        cpu_s, started_s = _read_cpu_s(), time.monotonic()
        yield
        samples[name].append((_read_cpu_s() - cpu_s, time.monotonic() - started_s))

    place = MountSandbox(folder)
    kit = place.tmpfs(holders_grace_ms=10_000)
    subprocess.run(["sh", "-ec", CROWD, folder], check=True)  # noqa: ASYNC221 (nothing else runs)
    search = 'find /proc/[0-9]*/cwd /proc/[0-9]*/fd -maxdepth 1 -lname "$0*" 2>/dev/null; true'
    for _ in range(times):
        await kit.restore()
        holder = int(sh("sh", "-c", 'cd "$0"; sleep 3600 >/dev/null 2>&1 & echo $!', str(place.mount_point)))
        with timed(FIND):
            assert sh("sh", "-c", search, str(place.mount_point)) == f"/proc/{holder}/cwd\n"
        with timed(WARNING):
            assert [found.pid for found in await kit.find_bystanders(StopScope())] == [holder]
        with timed(UNMOUNT):
            await kit.remove()
    return samples


def _read_cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_measure(Path(sys.argv[1]), int(sys.argv[2])))))
