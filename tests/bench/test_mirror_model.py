"""Tests for the mirror benchmark's volume model, rate calculation and marking of CPU-bound results."""

from pathlib import Path

import pytest

from tests.bench.cpu_load import CpuLoad, CpuTimes
from tests.bench.ebs_pair import EBS, steady_rate
from tests.bench.mirror_table import Cell, Comparison, markdown
from tests.bench.volume import Volume


@pytest.mark.parametrize(("length", "per_s"), [(4_096, 16_000), (1_000_000, 1_000)])
def test_volume_completes_a_burst_at_its_provisioned_limit(tmp_path: Path, length: int, per_s: int) -> None:
    volume = Volume(tmp_path / "image", 1)
    volume.performance = EBS
    completions_s = [volume.schedule(5.0, length) for _ in range(per_s)]
    assert completions_s[0] == pytest.approx(5.001)
    assert completions_s[-1] == pytest.approx(6.0)


def test_steady_rate_is_exact_for_writes_that_complete_in_batches() -> None:
    completions_s = [batch * 0.7 for batch in range(1, 20) for _ in range(32)]
    assert steady_rate(completions_s, 2, 10) == pytest.approx(32 / 0.7)


def test_busy_fraction_covers_all_processors_and_excludes_waiting_for_io() -> None:
    earlier = CpuTimes.parse("10.00 0\ncpu 0 0 0 1000 1000 0\ncpu0\ncpu1\nintr 5\n")
    later = CpuTimes.parse("20.00 0\ncpu 0 0 0 1200 1300 0\ncpu0\ncpu1\nintr 9\n")
    assert later.busy_since(earlier) == pytest.approx(0.75)


@pytest.mark.parametrize("busy", [CpuLoad(0.9, 0.1, 0.5), CpuLoad(0.1, 0.9, 0.5), CpuLoad(0.1, 0.1, 0.9)])
def test_table_marks_only_saturated_cell_as_cpu_bound(busy: CpuLoad) -> None:
    cells = {"DRBD": Cell(1_000, CpuLoad(0.1, 0.1, 0.2)), "mirror": Cell(500, busy)}
    table = markdown([Comparison("copy", "MB/s", cells, "mirror", "DRBD", 0.4)])
    assert table.splitlines()[-1] == "| copy | MB/s | 1,000 | 500 (CPU-bound) | 0.50 |"
