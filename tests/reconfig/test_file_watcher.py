"""Tests that the file watcher detects each way in which editors and tools write a file."""

import os
import shutil
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from agent.reconfig import file_watcher
from agent.reconfig.file_watcher import ConfigWatch
from tests.support.waiting import on_loop, until


def in_place(path: Path, text: str) -> None:
    path.write_text(text)


def renamed_over(path: Path, text: str) -> None:
    beside = path.with_name(".cluster.toml.swp")
    beside.write_text(text)
    beside.replace(path)


def deleted_and_recreated(path: Path, text: str) -> None:
    path.unlink()
    path.write_text(text)


def renamed_with_backup(path: Path, text: str) -> None:
    path.rename(f"{path}~")
    path.write_text(text)


def directory_recreated(path: Path, text: str) -> None:
    shutil.rmtree(path.parent)
    path.parent.mkdir()
    path.write_text(text)


WRITE_METHODS: list[Callable[[Path, str], None]] = [
    *(in_place, renamed_over, deleted_and_recreated, renamed_with_backup),
    directory_recreated,
]


class CountingWatch:
    """A `ConfigWatch` with a count of its callbacks."""

    def __init__(self, path: Path) -> None:
        self.calls = 0
        self.watch = ConfigWatch(path, self._called)

    def _called(self) -> None:
        self.calls += 1

    async def until_called(self) -> None:
        await until(lambda: self.calls)
        self.calls = 0


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_watcher, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(file_watcher, "DEBOUNCE_S", 0.02)


@pytest.mark.parametrize("way", WRITE_METHODS)
@on_loop
async def test_watcher_detects_every_write(tmp_path: Path, way: Callable[[Path, str], None]) -> None:
    path = tmp_path / "etc" / "cluster.toml"
    path.parent.mkdir()
    path.write_text("0")
    watched = CountingWatch(path)
    async with watched.watch:
        for round_ in range(3):
            way(path, f"{round_} and more")
            await watched.until_called()
            assert path.read_text() == f"{round_} and more"


@on_loop
async def test_watcher_detects_deleted_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_watcher, "MISSING_GRACE_S", 0.02)
    path = tmp_path / "cluster.toml"
    path.write_text("0")
    watched = CountingWatch(path)
    async with watched.watch:
        path.unlink()
        await watched.until_called()


@on_loop
async def test_watcher_detects_repointed_directory_symlink(tmp_path: Path) -> None:
    """A mounted ConfigMap has the link cluster.toml -> ..data/cluster.toml, and repoints ..data."""
    home = tmp_path / "etc"
    home.mkdir()

    def switch(number: int) -> None:
        new = home / f"..{number}"
        new.mkdir()
        (new / "cluster.toml").write_text(f"{number}")
        (home / "..new").symlink_to(new.name)
        (home / "..new").replace(home / "..data")

    switch(0)
    (home / "cluster.toml").symlink_to("..data/cluster.toml")
    watched = CountingWatch(home / "cluster.toml")
    async with watched.watch:
        for number in range(1, 4):
            switch(number)
            await watched.until_called()
            in_place(home / f"..{number}" / "cluster.toml", "written behind the link")
            await watched.until_called()


@on_loop
async def test_watcher_follows_symlink_to_other_directory(tmp_path: Path) -> None:
    for name in ("etc", "one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "real.toml").write_text(name)
    path = tmp_path / "etc" / "cluster.toml"
    path.symlink_to("../one/real.toml")
    (tmp_path / "link").symlink_to("etc")
    watched = CountingWatch(tmp_path / "link" / "cluster.toml")
    async with watched.watch:
        in_place(tmp_path / "one" / "real.toml", "other")
        await watched.until_called()
        (tmp_path / "etc" / "new").symlink_to("../two/real.toml")
        (tmp_path / "etc" / "new").replace(path)
        await watched.until_called()
        renamed_over(tmp_path / "two" / "real.toml", "third")
        await watched.until_called()
        in_place(tmp_path / "one" / "cluster.toml", "a whole other directory")
        (tmp_path / "link.new").symlink_to("one")
        (tmp_path / "link.new").replace(tmp_path / "link")
        await watched.until_called()


@pytest.mark.parametrize("touch", [os.utime, partial(os.chmod, mode=0o400)])
@on_loop
async def test_watcher_detects_change_of_timestamps_or_mode(
    tmp_path: Path, touch: Callable[[Path], None]
) -> None:
    """A chmod alone fixes a key file that was rejected because other users could read it."""
    path = tmp_path / "cluster.key"
    path.write_text("0")
    watched = CountingWatch(path)
    async with watched.watch:
        touch(path)
        await watched.until_called()


@on_loop
async def test_closing_watcher_stops_its_thread_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_watcher, "DEBOUNCE_S", 60.0)
    path = tmp_path / "cluster.toml"
    path.write_text("0")
    before = set(threading.enumerate())
    watched = CountingWatch(path)
    async with watched.watch:
        path.write_text("1")
    await until(lambda: set(threading.enumerate()) <= before)  # Unrelated threads may exit in the meantime.
    assert watched.calls == 0
