"""Reads and sets the SELinux labels of files. The functions block, and follow no link unless they say so.

A new file inherits the label of its directory, and keeps it when it is renamed. Code that creates a file for
another program therefore labels it here.

Invariants:
- On a host without SELinux, no function accesses a file.
- A label is taken from the policy only for a new file, or for one that has lost its own.
- A label that cannot be set never fails the creation of a file.
"""

import errno
import logging
import os
import stat
from functools import cache
from pathlib import Path

from agent.system.files.selinux_policy import FileContexts

ATTRIBUTE = "security.selinux"
UNLABELLED = ":unlabeled_t"  # The kernel reports this type for a file without a valid label.

_log = logging.getLogger(__name__)


@cache
def is_enabled() -> bool:
    """Return whether this host runs SELinux, in either mode. Only a reboot changes that."""
    return os.access("/sys/fs/selinux/enforce", os.F_OK)


def read_label(path: Path, *, follow: bool = False) -> str | None:
    """Return the effective label of a file, which may be that of a `context=` mount, or None."""
    if not is_enabled():
        return None
    try:
        label = os.fsdecode(os.getxattr(path, ATTRIBUTE, follow_symlinks=follow).rstrip(b"\0"))
    except OSError as error:
        if error.errno not in {errno.ENODATA, errno.ENOTSUP, errno.ENOENT, errno.ENOTDIR}:
            raise
        return None
    return None if UNLABELLED in label else label


def write_label(path: Path, label: str | None, *, follow: bool = False) -> None:
    """Set a label, unless it is None or the mount determines the labels. Raise OSError on failure."""
    if label is None or label == read_label(path, follow=follow):
        return
    try:
        os.setxattr(path, ATTRIBUTE, os.fsencode(label) + b"\0", follow_symlinks=follow)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise


class Policy:
    """The labels that the policy assigns to paths. The rules are loaded at the first lookup."""

    def __init__(self) -> None:
        self._contexts: FileContexts | None = None

    def find_label(self, path: Path, mode: int) -> str | None:
        """Return the label for a real path and the file type in `mode`, or None if no rule sets one."""
        if not is_enabled():
            return None
        if self._contexts is None:
            self._contexts = FileContexts()
        return self._contexts.look_up(path, stat.S_IFMT(mode))


def label_new(new: Path, place: Path | None = None) -> None:
    """Give a new file the policy's label for its own path, or for the `place` at which it will be used."""
    if is_enabled():
        _label(new, place or new, replaced=None)


def label_replacement(new: Path, path: Path, *, uses_policy: bool = True) -> None:
    """Give `new` the label of the file at `path`, or else the policy's label for that path."""
    if is_enabled():
        _label(new, path if uses_policy else None, replaced=path)


def _label(new: Path, place: Path | None, *, replaced: Path | None) -> None:
    try:
        kind = stat.S_IFMT(new.lstat().st_mode)
        label = read_label(replaced) if replaced else None
        if replaced and label and stat.S_IFMT(replaced.lstat().st_mode) != kind:
            label = None
        if place and not label:
            label = Policy().find_label(place.parent.resolve() / place.name, kind)
        write_label(new, label)
    except OSError as error:
        _log.warning("cannot set the SELinux label of %s: %s", place or replaced, error)


def make_directories(path: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents as `Path.mkdir` does, and label those that were missing."""
    missing = [item for item in (path, *path.parents) if not item.exists()] if is_enabled() else []
    path.mkdir(mode=mode, parents=True, exist_ok=True)
    for directory in reversed(missing):
        label_new(directory)


def undo_relabel(tree: Path, home: Path) -> None:
    """Label a tree for its return to `home`, if a relabel has given it the labels of its present place."""
    if not is_enabled():
        return
    policy = Policy()

    def find_correction(path: Path) -> str | None:
        mode = path.lstat().st_mode
        present = read_label(path)
        if present and type_of(present) != type_of(policy.find_label(path, mode)):
            return None
        wanted = policy.find_label(home / path.relative_to(tree), mode)
        return wanted if type_of(wanted) != type_of(present) else None

    try:
        if (top := find_correction(tree)) is None:
            return
        for directory, subdirectories, files in os.walk(tree):
            for name in (*subdirectories, *files):
                write_label(Path(directory, name), find_correction(Path(directory, name)))
        write_label(tree, top)  # Until this label changes, a repeated call continues the work.
    except OSError as error:
        _log.warning("cannot set the SELinux labels of %s: %s", home, error)


def type_of(label: str | None) -> str:
    """Return the type in a label, such as httpd_t, or "". A relabel changes no other part."""
    return "".join((label or "").split(":")[2:3])
