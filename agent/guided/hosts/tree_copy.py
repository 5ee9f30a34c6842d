"""Copies a directory tree in several passes, of which only the last needs the source to be idle.

Invariants:
- The source is only read.
- A complete copy has the same owners, modes, times, hard links, ACLs, labels and other extended attributes.
  Only a `context=` mount overrides the SELinux labels, and only an entry without one gets the policy's.
- A sparse file stays sparse.
- No symbolic link is followed, even if the application's user puts one in the place of a scanned entry.
  Only root's links may lead to a tree (`agent.system.files.user_paths`).
- A pass skips a file only if an earlier pass of the same `TreeCopy` copied it, and neither the file nor its
  copy has changed since. Whatever an earlier run has left in the target is therefore never trusted.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from agent.system.files import file_labels, user_paths

# Timestamps are coarse, so a further write to a file that was modified this recently may not change them.
TIMESTAMP_MARGIN_NS = 2_000_000_000
BLOCK_BYTES = 4_096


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
    return _scan(root.resolve(), skip)


def _scan(root: Path, skip: Collection[Path] = ()) -> dict[Path, Entry]:
    found, pending = {Path(): _entry(root)}, [Path()]
    while pending:
        directory = pending.pop()
        # A running server deletes files and directories.
        with suppress(FileNotFoundError), _pin(root / directory, stat.S_IFDIR) as pinned:
            for path in pinned.iterdir():
                if skip and directory / path.name in skip:
                    continue
                with suppress(FileNotFoundError):
                    entry, name = _entry(path), directory / path.name
                    is_directory = stat.S_ISDIR(entry.mode) and name != Path("lost+found")
                    if is_directory or not (stat.S_ISDIR(entry.mode) or stat.S_ISSOCK(entry.mode)):
                        found[name] = entry
                    pending += [name] if is_directory else []
    return found


class Usage(NamedTuple):
    """The needs of a copy of a tree."""

    size: int  # In bytes, without holes, and with each file rounded up to a whole block.
    inodes: int
    linked: Path | None = None  # A file that also has a hard link outside the tree.


def measure(root: Path, skip: Collection[Path] = ()) -> Usage:
    """Return the needs of a copy of a tree, which need not exist."""
    entries = scan(root, skip) if root.exists() else {}
    links = Counter((entry.device, entry.inode) for entry in entries.values())
    size, inodes, linked = 0, len(links), None
    for name, entry in entries.items():
        if not stat.S_ISREG(entry.mode):
            size += entry.size
        elif names := links.pop((entry.device, entry.inode), 0):
            with suppress(FileNotFoundError, NotADirectoryError):
                info = (root / name).lstat()
                size += -(-min(info.st_size, info.st_blocks * 512) // BLOCK_BYTES) * BLOCK_BYTES
                linked = root / name if info.st_nlink > names else linked
    return Usage(size, inodes, linked)


def total_bytes(root: Path) -> int:
    """Return the space that a copy of a tree needs."""
    return measure(root).size


def merge(source: Path, target: Path, since_ns: int) -> bool:
    """Move a tree's entries into another tree on its filesystem, delete it, and return True.

    Return False and move nothing if a file's name is taken, or if an entry to move predates `since_ns`.
    """
    source, target = user_paths.resolve(source), user_paths.resolve(target)
    entries, shared = _scan(source), dict[Path, None]()
    for name, entry in entries.items():
        other = target / name
        if stat.S_ISDIR(entry.mode) and other.is_dir() and not other.is_symlink():
            shared[name] = None
        elif entry.changed_ns < since_ns or os.path.lexists(other):
            return False
    for name in (name for name in entries if name not in shared and name.parent in shared):
        with _pin_parent(source / name) as old, _pin_parent(target / name) as new:
            if stat.S_ISDIR(entries[name].mode):
                old.rename(new)
            else:  # Unlike a rename, this fails if the name has been taken in the meantime.
                os.link(old, new, follow_symlinks=False)
                old.unlink()
    for name in reversed(shared):
        with _pin_parent(source / name) as old:
            old.rmdir()
    return True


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


def copy_directory_attributes(source: Path, target: Path) -> None:
    """Give a directory the owner, mode and extended attributes of another."""
    with _pin(source, stat.S_IFDIR) as old, _pin(target, stat.S_IFDIR) as new:
        info = old.stat()
        os.chown(new, info.st_uid, info.st_gid)
        _copy_attributes(old, new)
        _copy_label(old, new)
        new.chmod(stat.S_IMODE(info.st_mode))


def copy_metadata(source: Path, target: Path, find_label: Callable[[], str | None] | None = None) -> None:
    """Give an entry the owner, mode, extended attributes and times of another of its type.

    `find_label` returns the SELinux label for an entry that has none.
    """
    info = source.lstat()
    kind = stat.S_IFMT(info.st_mode)
    with _pin(_with_real_parent(source), kind) as old, _pin(_with_real_parent(target), kind) as new:
        _copy_pinned_metadata(old, new, info, find_label)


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
        home: Path | None = None,
    ) -> None:
        self._home = home  # The path at which the application will use the copy.
        self._policy = file_labels.Policy()
        # A private copy is closed to its owner until it is complete.
        self._private = private
        self._skip = skip  # The relative paths that are not copied, and may change at any time.
        self._source, self._target = _with_real_parent(source), _with_real_parent(target)
        self._on_progress = on_progress
        self._copied = dict[Path, tuple[Entry, Entry]]()

    def follow_source(self, source: Path) -> None:
        """Continue with the source at the path to which it has been renamed."""
        self._source = _with_real_parent(source)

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
            with _pin(self._target / name, stat.S_IFDIR) as target:
                os.utime(target, ns=(times.st_atime_ns, times.st_mtime_ns))
        if self._private:
            self._copy_entry(Path(), entries[Path()])
        if self._scan_source() != entries:
            raise OSError(f"{self._source} was modified while it was being copied")

    def _prune(self, entries: dict[Path, Entry]) -> dict[Path, Entry]:
        """Delete the outdated entries of the target, and return the remaining ones."""
        with _pin_parent(self._target) as new:
            new.mkdir(mode=0o700, exist_ok=True)
        if self._private:
            with _pin(self._target, stat.S_IFDIR) as target:
                os.chown(target, os.geteuid(), -1)
                target.chmod(0o700)
        present = _scan(self._target)
        for name, entry in reversed(list(present.items())):
            if not stat.S_ISDIR(entry.mode):
                if self._copied.get(name) != (entries.get(name), entry):
                    with _pin_parent(self._target / name) as target:
                        target.unlink()
                    del present[name]
            elif name not in entries or not stat.S_ISDIR(entries[name].mode):
                with _pin_parent(self._target / name) as target:
                    shutil.rmtree(target)
                del present[name]
        return present

    def _scan_source(self) -> dict[Path, Entry]:
        entries = _scan(self._source, self._skip)
        if not stat.S_ISDIR(entries[Path()].mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(self._source))
        for parent in {name.parent for name in self._skip} & entries.keys():
            entries[parent] = entries[parent]._replace(size=0, changed_ns=0)
        return entries

    def _copy(self, entries: dict[Path, Entry], *, missing_ok: bool) -> None:
        present = self._prune(entries)
        needed = {
            name: entry for name, entry in entries.items() if name not in present or stat.S_ISDIR(entry.mode)
        }
        total, done, reported = sum(entry.size for entry in needed.values()), 0, -1.0
        links = defaultdict[Entry, list[Path]](list)  # The names that each file has in the target.
        for name in entries.keys() - needed.keys():
            links[entries[name]].append(name)
        for name, entry in needed.items():
            try:
                if links[entry] and not stat.S_ISDIR(entry.mode):
                    with (
                        _pin_parent(self._target / links[entry][0]) as first,
                        _pin_parent(self._target / name) as link,
                    ):
                        os.link(first, link, follow_symlinks=False)
                elif name != Path() or not self._private:
                    self._copy_entry(name, entry)
                links[entry].append(name)
            except FileNotFoundError:
                if not missing_ok:
                    raise
            done += entry.size
            # A line for each file could fill the buffer of a stalled terminal, and block the copy.
            if (share := round(done / max(total, 1), 2)) != reported:
                self._on_progress(reported := share)
        for entry, names in links.items():
            if len(names) > 1:  # Each new link has changed the timestamp of the copy.
                self._copied |= dict.fromkeys(names, (entry, _entry(self._target / names[0])))

    def _copy_entry(self, name: Path, entry: Entry) -> None:
        kind = stat.S_IFMT(entry.mode)
        with _pin(self._source / name, kind) as source:
            info = source.stat()  # The owner must be that of the file which is read, not of the scanned one.
            with _pin_parent(self._target / name) as new:
                if kind == stat.S_IFDIR:
                    new.mkdir(mode=0o700, exist_ok=True)
                elif kind == stat.S_IFLNK:
                    new.symlink_to(os.readlink("", dir_fd=int(source.name)))
                else:  # Other users may be able to enter the directory.
                    os.mknod(new, kind | 0o600, info.st_rdev)
            with _pin(self._target / name, kind) as target:
                if kind == stat.S_IFREG:
                    _copy_content(source, target, info)
                _copy_pinned_metadata(source, target, info, lambda: self._find_label(name, kind))
        self._copied[name] = entry, _entry(self._target / name)

    def _find_label(self, name: Path, kind: int) -> str | None:
        return self._policy.find_label(self._home / name, kind) if self._home else None


def _copy_pinned_metadata(
    source: Path, target: Path, info: os.stat_result, find_label: Callable[[], str | None] | None
) -> None:
    os.chown(target, info.st_uid, info.st_gid)
    _copy_attributes(source, target)
    _copy_label(source, target, find_label)
    if not stat.S_ISLNK(info.st_mode):
        target.chmod(stat.S_IMODE(info.st_mode))
    os.utime(target, ns=(info.st_atime_ns, info.st_mtime_ns))


def _copy_content(source: Path, target: Path, info: os.stat_result) -> None:
    if info.st_blocks * 512 >= info.st_size:
        shutil.copyfile(source, target)
        return
    with source.open("rb", buffering=0) as reader, target.open("wb", buffering=0) as writer:
        end = 0
        while end < info.st_size:
            try:
                start = reader.seek(end, os.SEEK_DATA)
                end = reader.seek(writer.seek(start), os.SEEK_HOLE)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                break  # The rest is a hole.
            while start < end and (sent := os.sendfile(writer.fileno(), reader.fileno(), start, end - start)):
                start += sent
        writer.truncate(info.st_size)


def _with_real_parent(path: Path) -> Path:
    return user_paths.resolve(path.parent) / path.name


@contextmanager
def _pin(path: Path, kind: int) -> Iterator[Path]:
    """Open an entry, and yield the path of its descriptor, which no rename or symbolic link can redirect.

    Raise FileNotFoundError unless the entry has the file type `kind`, and its path contains no link.
    """
    replaced = FileNotFoundError(errno.ENOENT, "the file was replaced while it was being copied", str(path))
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    except NotADirectoryError as error:
        raise replaced from error
    pinned = Path(f"/proc/self/fd/{descriptor}")
    try:
        if pinned.readlink() != path or stat.S_IFMT(os.fstat(descriptor).st_mode) != kind:
            raise replaced
        yield pinned
    except OSError as error:
        if (failed := Path(str(error.filename))).is_relative_to(pinned):
            error.filename = str(path / failed.relative_to(pinned))
        raise
    finally:
        os.close(descriptor)


@contextmanager
def _pin_parent(path: Path) -> Iterator[Path]:
    """Yield a path with which an entry can be created or deleted only in its real directory."""
    with _pin(path.parent, stat.S_IFDIR) as parent:
        yield parent / path.name


def _attributes(path: Path, *, is_pinned: bool = False) -> dict[str, bytes]:
    """Return the extended attributes of an entry, without the label that a running SELinux manages."""
    try:
        names = os.listxattr(path, follow_symlinks=is_pinned)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    # XFS shows root each ACL a second time, under a name of its own.
    return {
        name: os.getxattr(path, name, follow_symlinks=is_pinned)
        for name in names
        if not name.startswith("trusted.SGI_")
        and not (name == file_labels.ATTRIBUTE and file_labels.is_enabled())
    }


def _copy_attributes(source: Path, target: Path) -> None:
    """Copy the extended attributes of a pinned entry, and remove an inherited ACL."""
    wanted, present = _attributes(source, is_pinned=True), _attributes(target, is_pinned=True)
    for name in present.keys() - wanted.keys():
        if not name.startswith("security."):
            os.removexattr(target, name)
    for name, value in wanted.items() - present.items():
        os.setxattr(target, name, value)


def _copy_label(source: Path, target: Path, find_label: Callable[[], str | None] | None = None) -> None:
    """Copy the SELinux label of a pinned entry, which a `context=` mount does not list as an attribute."""
    if not file_labels.is_enabled():
        return
    if label := file_labels.read_label(source, follow=True):
        try:
            file_labels.write_label(target, label, follow=True)
        except PermissionError:
            # The policy may forbid the label of a mount, such as nfs_t, for a file on a disk.
            if file_labels.ATTRIBUTE in os.listxattr(source):
                raise
        else:
            return
    file_labels.write_label(target, find_label() if find_label else None, follow=True)


def _entry(path: Path) -> Entry:
    info = path.lstat()
    return Entry(
        info.st_mode, info.st_uid, info.st_gid, info.st_ino, info.st_size, info.st_ctime_ns, info.st_dev
    )
