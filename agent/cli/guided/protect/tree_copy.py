"""Copies a directory tree in several passes, of which only the last needs the source to be idle.

Invariants:
- The source is only read.
- A pass skips a file only if an earlier pass of the same `TreeCopy` copied it, and neither the file nor its
  copy has changed since. Whatever an earlier run has left in the target is therefore never trusted.
"""

from __future__ import annotations

import os
import shutil
import stat
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# Timestamps are coarse, so a further write to a file that was modified this recently may not change them.
TIMESTAMP_MARGIN_NS = 2_000_000_000


class Entry(NamedTuple):
    """The attributes of a directory entry that change when it is modified or replaced."""

    mode: int
    uid: int
    gid: int
    inode: int
    size: int
    changed_ns: int


def scan(root: Path) -> dict[Path, Entry]:
    """Return the directories, files and links of a tree by relative path, each directory before its
    entries.
    """
    found, pending = {Path(): _entry(root)}, [Path()]
    while pending:
        directory = pending.pop()
        with suppress(FileNotFoundError):  # A running server deletes files and directories.
            for path in (root / directory).iterdir():
                with suppress(FileNotFoundError):
                    entry, name = _entry(path), directory / path.name
                    is_directory = stat.S_ISDIR(entry.mode) and name != Path("lost+found")
                    if is_directory or stat.S_ISREG(entry.mode) or stat.S_ISLNK(entry.mode):
                        found[name] = entry
                    pending += [name] if is_directory else []
    return found


def total_bytes(root: Path) -> int:
    """Return the combined size of the entries of a tree."""
    return sum(entry.size for entry in scan(root).values())


class TreeCopy:
    """Makes `target` equal to `source`. `on_progress` receives the share of a pass that is complete."""

    def __init__(self, source: Path, target: Path, on_progress: Callable[[float], None]) -> None:
        self._source, self._target, self._on_progress = source, target, on_progress
        self._copied = dict[Path, tuple[Entry, Entry]]()

    def copy_live(self, mapped: Collection[Path] = ()) -> None:
        """Copy a tree that is in use. Writes to the memory-`mapped` files may not change their timestamps."""
        settled_ns = time.time_ns() - TIMESTAMP_MARGIN_NS
        entries = scan(self._source)
        self._copy(entries, missing_ok=True)
        self._copied = {
            name: pair
            for name, pair in self._copied.items()
            if pair[0].changed_ns < settled_ns and self._source / name not in mapped
        }

    def copy_idle(self) -> None:
        """Complete the copy of a tree that is not in use. Raise OSError if the tree changes meanwhile."""
        entries = scan(self._source)
        self._copy(entries, missing_ok=False)
        if scan(self._source) != entries:
            raise OSError(f"{self._source} was modified while it was being copied")

    def _copy(self, entries: dict[Path, Entry], *, missing_ok: bool) -> None:
        self._target.mkdir(mode=0o700, exist_ok=True)
        present = scan(self._target)
        for name, entry in reversed(list(present.items())):
            if not stat.S_ISDIR(entry.mode):
                if self._copied.get(name) != (entries.get(name), entry):
                    (self._target / name).unlink()
                    del present[name]
            elif name not in entries or not stat.S_ISDIR(entries[name].mode):
                shutil.rmtree(self._target / name)
                del present[name]
        needed = {
            name: entry for name, entry in entries.items() if name not in present or stat.S_ISDIR(entry.mode)
        }
        total, done = sum(entry.size for entry in needed.values()), 0
        for name, entry in needed.items():
            try:
                self._copy_entry(name, entry)
            except FileNotFoundError:
                if not missing_ok:
                    raise
            done += entry.size
            self._on_progress(done / max(total, 1))

    def _copy_entry(self, name: Path, entry: Entry) -> None:
        target = self._target / name
        if stat.S_ISDIR(entry.mode):
            target.mkdir(mode=0o700, exist_ok=True)
        else:
            if stat.S_ISREG(entry.mode):
                target.touch(0o600)  # Other users may be able to enter the directory.
            shutil.copyfile(self._source / name, target, follow_symlinks=False)
        os.chown(target, entry.uid, entry.gid, follow_symlinks=False)
        shutil.copystat(self._source / name, target, follow_symlinks=False)
        self._copied[name] = entry, _entry(target)


def _entry(path: Path) -> Entry:
    info = path.lstat()
    return Entry(info.st_mode, info.st_uid, info.st_gid, info.st_ino, info.st_size, info.st_ctime_ns)
