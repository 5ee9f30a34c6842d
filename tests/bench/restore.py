"""Measure the copy of a restore on a model of a cold EBS volume, and extrapolate it to 1 TiB."""

import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from agent.backups.restore import staging
from agent.backups.restore.plan import estimate_copy
from tests.aws_server.cold_volume import ColdVolume
from tests.bench.figures import Figure

FILE_BYTES = 16 << 20
HOURS_PER_SECOND_AND_BYTE = 2**40 / 3_600


def figures(size_mib: int) -> Iterator[Figure]:
    """Yield the hours for one reader, for the product's readers, and with a provisioned rate."""
    yield _measure("Restore of 1 TiB, one reader", 64, readers=1)
    yield _measure("Restore of 1 TiB", size_mib)
    yield _measure("Restore of 1 TiB, initialization rate 200", size_mib, rate=200, budget=3.0)


def _measure(
    label: str, size_mib: int, *, readers: int = staging.READERS, rate: int = 0, budget: float | None = None
) -> Figure:
    def read(_root: Path, chunk: staging.Chunk) -> bytes:
        volume.read(chunk.file * FILE_BYTES + chunk.start, chunk.end - chunk.start)
        return b""  # The host's own disk must not limit the result.

    size = size_mib << 20
    with (
        TemporaryDirectory() as folder,
        patch.multiple(staging, READERS=readers, _read_chunk=read, _find_extents=_whole_file),
    ):
        (source := Path(folder, "source")).mkdir()
        for number in range(size // FILE_BYTES):
            with (source / str(number)).open("wb") as file:
                file.truncate(FILE_BYTES)
        tree = staging.Tree(source, ())
        volume = ColdVolume(size, rate)
        estimate = estimate_copy([tree], 2**40, rate or None)
        volume = ColdVolume(size, rate)
        started_s = time.monotonic()
        staging.StagedCopy(tree, Path(folder, "target"), "snap-1").run(lambda: None, lambda *_: None)
        hours = (time.monotonic() - started_s) / size * HOURS_PER_SECOND_AND_BYTE
    return Figure(label, "h", (hours,), budget, f"the plan estimates {estimate.seconds / 3_600:.1f} h")


def _whole_file(_path: Path, start: int) -> Iterator[tuple[int, int]]:
    yield start, FILE_BYTES
