"""Tests that an upgraded agent adopts the block records and start guards that a release left on its host."""

from __future__ import annotations

import re
from pathlib import Path
from unittest import mock

import pytest

from recovery_kits.mirror.recording.record import BlockRecord, Phase
from recovery_kits.systemd import guard
from tests.released.checkout import RELEASED, recorded
from tests.released.recorders.host_files import EXTENTS, JOB, MOUNT, SUBJECT, UNIT, guard_directories


@pytest.fixture(params=RELEASED[3:])  # 0.4.0 introduced both.
def root(request, tmp_path: Path) -> Path:
    for name, content in recorded(request.param, "host_files.json").items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content.encode("latin-1"))
    return tmp_path


def test_block_record_keeps_its_phase_and_blocks(root: Path) -> None:
    record = BlockRecord(root / "record")
    assert (record.subject, record.phase) == (SUBJECT, Phase.COPYING)
    assert list(record.extents(SUBJECT.size_bytes)) == EXTENTS
    assert record.missing_bytes == sum(length for _, length in EXTENTS)
    assert record.chunks().ranges == ((0, 0), (2, 2))


def test_start_guard_is_found_and_still_controls_its_units(root: Path) -> None:
    with mock.patch.multiple(guard, **guard_directories(root), NEEDRESTART=root / "needrestart"):
        assert guard.guarded_units() == [UNIT]
        assert guard.requires_mount(MOUNT)
        assert guard.is_released(UNIT)
        text = "".join(path.read_text() for path in guard.guard_files(UNIT))
        conditions = [root / path for path in re.findall(r"ConditionDirectoryNotEmpty=/(.+)", text)]
        guard.forbid_start(UNIT)
        assert [any(directory.iterdir()) for directory in conditions] == [False, False]
        guard.allow_start(UNIT, [JOB])
        assert [any(directory.iterdir()) for directory in conditions] == [True, True]
