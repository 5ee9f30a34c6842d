"""Tests that an upgraded agent reads the block records and start guards that a release left on its host."""

import re
from pathlib import Path
from unittest import mock

import pytest

from recovery_kits.mirror.replication.leftover_recording import Subject, read_chunks, read_subject
from recovery_kits.systemd import guard
from tests.released.checkout import RELEASED, recorded
from tests.released.recorders.host_files import JOB, MOUNT, UNIT, guard_directories


@pytest.fixture(params=RELEASED[3:])  # Only these releases have stored such files.
def root(request, tmp_path: Path) -> Path:
    for name, content in recorded(request.param, "host_files.json").items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content.encode("latin-1"))
    return tmp_path


@pytest.mark.parametrize("root", RELEASED[3:7], indirect=True)  # 0.4.0 to 0.7.0 have a recorder.
def test_block_record_names_its_leg_and_chunks(root: Path) -> None:
    subject = read_subject(root / "record")
    assert subject == Subject(device="nbd0", membership=3, legs=2, size_bytes=1 << 20, chunk_bytes=1 << 18)
    assert read_chunks(root / "record", subject).ranges == ((0, 0), (2, 2))


def test_start_guard_is_found_and_still_controls_its_units(root: Path) -> None:
    with mock.patch.multiple(guard, **guard_directories(root), NEEDRESTART=root / "needrestart"):
        assert guard.list_guarded_units() == [UNIT]
        assert guard.requires_mount(MOUNT)
        assert guard.is_released(UNIT)
        text = "".join(path.read_text() for path in guard.guard_files(UNIT))
        conditions = [root / path for path in re.findall(r"ConditionDirectoryNotEmpty=/(.+)", text)]
        guard.forbid_start(UNIT)
        assert [any(directory.iterdir()) for directory in conditions] == [False, False]
        guard.allow_start(UNIT, [JOB])
        assert [any(directory.iterdir()) for directory in conditions] == [True, True]
