"""Tests that small files are created and replaced atomically."""

import os
from pathlib import Path

import pytest

from agent.system.files.atomic_file import create_file, replace_file


def test_replace_sets_mode_and_preserves_symlink(tmp_path: Path) -> None:
    link, file = tmp_path / "link", tmp_path / "folder" / "file"
    link.symlink_to(file)
    for content in (b"one", b"two"):
        replace_file(link, content, mode=0o400)
        assert (file.read_bytes(), file.stat().st_mode & 0o777) == (content, 0o400)
    assert link.is_symlink()
    assert [each.name for each in file.parent.iterdir()] == ["file"]


def test_create_does_not_overwrite_existing_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    create_file(file, b"one", mode=0o400)
    with pytest.raises(FileExistsError):
        create_file(file, b"two")
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (b"one", 0o400)


def test_failed_write_leaves_original_and_no_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    replace_file(file, b"one")

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space left"):
        replace_file(file, b"two")
    with pytest.raises(OSError, match="No space left"):
        create_file(tmp_path / "another", b"two")
    assert file.read_bytes() == b"one"
    assert [each.name for each in tmp_path.iterdir()] == ["file"]
