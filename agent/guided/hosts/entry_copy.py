"""Copies the content and the metadata of one entry between descriptors, which no link can redirect.

Invariants:
- An entry is opened for reading only when it is known to be a regular file, so no device is ever opened.
- A copy gets the owner and the mode of the file that was read, and is private until its content is complete.
"""

import errno
import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

from agent.guided.hosts.tree_scan import descriptor_path, replaced_error
from agent.system.files import file_labels

SMALL_FILE_BYTES = 128 << 10  # Up to this size, a read and a write cost less than setting up a kernel copy.

Pinned = int | Path  # An open descriptor, or the path of one that was opened with O_PATH.
LabelFinder = Callable[[], str | None]  # Returns the SELinux label for an entry that has none.


def copy_entry(
    name: str, kind: int, *, source: int, target: int, find_label: LabelFinder
) -> tuple[os.stat_result, os.stat_result]:
    """Copy an entry that is no directory from the directory `source` to the directory `target`.

    Return the status of the original before the copy, and that of the copy. Raise FileNotFoundError unless
    the entry has the file type `kind`.
    """
    original, info = _pin_entry(source, name, kind)
    try:
        if kind == stat.S_IFREG:
            return info, _copy_file(original, info, name=name, target=target, find_label=find_label)
        if kind == stat.S_IFLNK:
            os.symlink(os.readlink("", dir_fd=original), name, dir_fd=target)
        else:
            os.mknod(name, kind | 0o600, info.st_rdev, dir_fd=target)
        copy, _ = _pin_entry(target, name, kind)
        try:
            copy_pinned_metadata(_as_path(original), _as_path(copy), info, find_label)
            return info, os.fstat(copy)
        finally:
            os.close(copy)
    finally:
        os.close(original)


def copy_pinned_metadata(
    source: Pinned, target: Pinned, info: os.stat_result, find_label: LabelFinder | None
) -> None:
    """Give an entry the owner, mode, extended attributes and times of one whose status is `info`."""
    copy_permissions(source, target, info, find_label)
    os.utime(target, ns=(info.st_atime_ns, info.st_mtime_ns))


def copy_permissions(
    source: Pinned, target: Pinned, info: os.stat_result, find_label: LabelFinder | None = None
) -> None:
    """Give an entry the owner, mode and extended attributes of one whose status is `info`."""
    os.chown(target, info.st_uid, info.st_gid)
    _copy_attributes(source, target)
    if file_labels.is_enabled():
        _copy_label(_as_path(source), _as_path(target), find_label)
    if not stat.S_ISLNK(info.st_mode):
        os.chmod(target, stat.S_IMODE(info.st_mode))  # noqa: PTH101 (it may be a descriptor)


def read_attributes(path: Pinned, *, is_pinned: bool = False) -> dict[str, bytes]:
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


def _pin_entry(directory: int, name: str, kind: int) -> tuple[int, os.stat_result]:
    descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    try:
        info = os.fstat(descriptor)
        if stat.S_IFMT(info.st_mode) != kind:
            raise replaced_error(name)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor, info


def _as_path(entry: Pinned) -> Path:
    return Path(descriptor_path(entry)) if isinstance(entry, int) else entry


def _copy_file(
    original: int, info: os.stat_result, *, name: str, target: int, find_label: LabelFinder
) -> os.stat_result:
    reader = os.open(descriptor_path(original), os.O_RDONLY)
    try:
        # Other users may be able to enter the directory. O_EXCL follows no link.
        writer = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=target)
        try:
            _copy_content(reader, writer, info)
            copy_pinned_metadata(reader, writer, info, find_label)
            return os.fstat(writer)
        finally:
            os.close(writer)
    finally:
        os.close(reader)


def _copy_content(reader: int, writer: int, info: os.stat_result) -> None:
    if info.st_blocks * 512 < info.st_size:
        _copy_extents(reader, writer, info.st_size)
    elif info.st_size > SMALL_FILE_BYTES:
        shutil.copyfile(descriptor_path(reader), descriptor_path(writer))
    else:
        while data := os.read(reader, SMALL_FILE_BYTES):
            while data:
                data = data[os.write(writer, data) :]


def _copy_extents(reader: int, writer: int, size: int) -> None:
    end = 0
    while end < size:
        try:
            start = os.lseek(reader, end, os.SEEK_DATA)
            end = os.lseek(reader, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break  # The rest is a hole.
        os.lseek(writer, start, os.SEEK_SET)
        while start < end and (sent := os.sendfile(writer, reader, start, end - start)):
            start += sent
    os.ftruncate(writer, size)


def _copy_attributes(source: Pinned, target: Pinned) -> None:
    """Copy the extended attributes of an entry, and remove an inherited ACL."""
    wanted = read_attributes(source, is_pinned=True)
    present = read_attributes(target, is_pinned=True)
    if wanted == present:
        return
    for name in present.keys() - wanted.keys():
        if not name.startswith("security."):
            os.removexattr(target, name)
    for name, value in wanted.items() - present.items():
        os.setxattr(target, name, value)


def _copy_label(source: Path, target: Path, find_label: LabelFinder | None) -> None:
    """Copy the SELinux label of a pinned entry, which a `context=` mount does not list as an attribute."""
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
