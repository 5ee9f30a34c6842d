"""Copies a directory tree in several passes, of which only the last needs the source to be idle.

Invariants:
- The source is only read.
- A complete copy has the same owners, modes, times, hard links, ACLs, labels and other extended attributes.
- A pass skips a file only if an earlier pass of the same `TreeCopy` copied it, and neither the file nor its
  copy has changed since. Whatever an earlier run has left in the target is therefore never trusted.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections import defaultdict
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
    device: int = 0


def scan(root: Path, skip: Collection[Path] = ()) -> dict[Path, Entry]:
    """Return the entries of a tree, except sockets, by relative path, each directory before its entries.

    The relative paths in `skip` are left out.
    """
    found, pending = {Path(): _entry(root)}, [Path()]
    while pending:
        directory = pending.pop()
        with suppress(FileNotFoundError):  # A running server deletes files and directories.
            for path in (root / directory).iterdir():
                if skip and directory / path.name in skip:
                    continue
                with suppress(FileNotFoundError):
                    entry, name = _entry(path), directory / path.name
                    is_directory = stat.S_ISDIR(entry.mode) and name != Path("lost+found")
                    if is_directory or not (stat.S_ISDIR(entry.mode) or stat.S_ISSOCK(entry.mode)):
                        found[name] = entry
                    pending += [name] if is_directory else []
    return found


def total_bytes(root: Path) -> int:
    """Return the combined size of the entries of a tree."""
    return sum(entry.size for entry in scan(root).values())


def differs(original: Path, copy: Path) -> bool:
    """Return whether an entry of a complete copy has been added, removed or modified since it was made."""

    def describe(root: Path) -> dict[Path, object]:
        return {
            name: (
                (entry.mode, entry.uid, entry.gid, _attributes(root / name)),
                stat.S_ISDIR(entry.mode) or (entry.size, (root / name).lstat().st_mtime_ns),
            )
            for name, entry in scan(root).items()
        }

    return describe(original) != describe(copy)


class TreeCopy:
    """Makes `target` equal to `source`. `on_progress` receives the share of a pass that is complete."""

    def __init__(
        self,
        source: Path,
        target: Path,
        on_progress: Callable[[float], None],
        *,
        skip: Collection[Path] = (),
        private: bool = False,
    ) -> None:
        # A private copy is closed to its owner until it is complete. That user could otherwise redirect
        # this process's writes with a symbolic link.
        self._private = private
        self._skip = skip  # The relative paths that are not copied, and may change at any time.
        self._source, self._target, self._on_progress = source, target, on_progress
        self._copied = dict[Path, tuple[Entry, Entry]]()

    def copy_live(self, mapped: Collection[Path] = ()) -> None:
        """Copy a tree that is in use. Writes to the memory-`mapped` files may not change their timestamps."""
        settled_ns = time.time_ns() - TIMESTAMP_MARGIN_NS
        entries = self._scan_source()
        self._copy(entries, missing_ok=True)
        self._copied = {
            name: pair
            for name, pair in self._copied.items()
            if pair[0].changed_ns < settled_ns and self._source / name not in mapped
        }

    def copy_idle(self) -> None:
        """Complete the copy of a tree that is not in use. Raise OSError if the tree changes meanwhile."""
        entries = self._scan_source()
        self._copy(entries, missing_ok=False)
        for name in (name for name, entry in entries.items() if stat.S_ISDIR(entry.mode)):
            times = (self._source / name).lstat()
            os.utime(self._target / name, ns=(times.st_atime_ns, times.st_mtime_ns))
        if self._private:
            self._copy_entry(Path(), entries[Path()])
        if self._scan_source() != entries:
            raise OSError(f"{self._source} was modified while it was being copied")

    def _prune(self, entries: dict[Path, Entry]) -> dict[Path, Entry]:
        """Delete the outdated entries of the target, and return the remaining ones."""
        self._target.mkdir(mode=0o700, exist_ok=True)
        if self._private:
            os.chown(self._target, os.geteuid(), -1, follow_symlinks=False)
            self._target.chmod(0o700)
        present = scan(self._target)
        for name, entry in reversed(list(present.items())):
            if not stat.S_ISDIR(entry.mode):
                if self._copied.get(name) != (entries.get(name), entry):
                    (self._target / name).unlink()
                    del present[name]
            elif name not in entries or not stat.S_ISDIR(entries[name].mode):
                shutil.rmtree(self._target / name)
                del present[name]
        return present

    def _scan_source(self) -> dict[Path, Entry]:
        entries = scan(self._source, self._skip)
        for parent in {name.parent for name in self._skip} & entries.keys():
            entries[parent] = entries[parent]._replace(size=0, changed_ns=0)
        return entries

    def _copy(self, entries: dict[Path, Entry], *, missing_ok: bool) -> None:
        present = self._prune(entries)
        needed = {
            name: entry for name, entry in entries.items() if name not in present or stat.S_ISDIR(entry.mode)
        }
        total, done = sum(entry.size for entry in needed.values()), 0
        links = defaultdict[Entry, list[Path]](list)  # The names that each file has in the target.
        for name in entries.keys() - needed.keys():
            links[entries[name]].append(name)
        for name, entry in needed.items():
            try:
                if links[entry] and not stat.S_ISDIR(entry.mode):
                    os.link(self._target / links[entry][0], self._target / name, follow_symlinks=False)
                elif name != Path() or not self._private:
                    self._copy_entry(name, entry)
                links[entry].append(name)
            except FileNotFoundError:
                if not missing_ok:
                    raise
            done += entry.size
            self._on_progress(done / max(total, 1))
        for entry, names in links.items():
            if len(names) > 1:  # Each new link has changed the timestamp of the copy.
                self._copied |= dict.fromkeys(names, (entry, _entry(self._target / names[0])))

    def _copy_entry(self, name: Path, entry: Entry) -> None:
        target = self._target / name
        if stat.S_ISDIR(entry.mode):
            target.mkdir(mode=0o700, exist_ok=True)
        elif not (stat.S_ISREG(entry.mode) or stat.S_ISLNK(entry.mode)):
            os.mknod(target, entry.mode, (self._source / name).lstat().st_rdev)
        else:
            if stat.S_ISREG(entry.mode):
                target.touch(0o600)  # Other users may be able to enter the directory.
            shutil.copyfile(self._source / name, target, follow_symlinks=False)
        os.chown(target, entry.uid, entry.gid, follow_symlinks=False)
        _copy_attributes(self._source / name, target)
        shutil.copystat(self._source / name, target, follow_symlinks=False)
        self._copied[name] = entry, _entry(target)


def _attributes(path: Path) -> dict[str, bytes]:
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    # XFS shows root each ACL a second time, under a name of its own.
    return {
        name: os.getxattr(path, name, follow_symlinks=False)
        for name in names
        if not name.startswith("trusted.SGI_")
    }


def _copy_attributes(source: Path, target: Path) -> None:
    """Copy extended attributes. `copystat` ignores failures, and keeps an inherited ACL."""
    wanted, present = _attributes(source), _attributes(target)
    for name in present.keys() - wanted.keys():
        if not name.startswith("security."):
            os.removexattr(target, name, follow_symlinks=False)
    for name, value in wanted.items() - present.items():
        os.setxattr(target, name, value, follow_symlinks=False)


def _entry(path: Path) -> Entry:
    info = path.lstat()
    return Entry(
        info.st_mode, info.st_uid, info.st_gid, info.st_ino, info.st_size, info.st_ctime_ns, info.st_dev
    )
