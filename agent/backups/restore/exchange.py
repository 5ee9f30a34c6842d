"""Exchanges the files on a hierarchy's mounted mirrors for those of a backup, under a journal.

The journal and the markers are on the mirrors, so any node that mounts them can continue. Every step can be
repeated, and the journal names a phase only when the work before it is durable on all mirrors.

Invariants:
- Every mirror has the marker that blocks the service before the first file moves, and keeps it until all
  mirrors durably hold the restored data.
- The replaced files are only renamed, unless the journal names a complete backup of them.
- While it is open, an `Exchange` keeps the mirrors busy. An unmount therefore ends the process, which can
  never write to a bare mount point.
- No link of the application's user is followed (`agent.system.files.user_paths`).
"""

import os
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from agent.backups.restore.copies import DamagedBackupError, below
from agent.backups.restore.inspection import Additions
from agent.backups.restore.layout import Layout
from agent.backups.restore.plan import CopyProgress
from agent.backups.restore.staging import CHECKPOINT, StagedCopy, Tree, delete_copy, pin_work_directory
from agent.executor.starts.restore_gate import MARKER, WORK_DIRECTORY
from agent.guided import host
from agent.guided.hosts import writers
from agent.guided.hosts.tree_copy import copy_directory_attributes
from agent.guided.hosts.tree_scan import measure, scan
from agent.guided.steps import StepError
from agent.storage.documents import DamagedDocumentError, read_document
from agent.storage.stores import StoreKind
from agent.system.files import file_labels, leftovers, user_paths
from agent.system.files.atomic_file import replace_file
from recovery_kits.filesystem.mounts import read_mounts

MIXED = WORK_DIRECTORY / "mixed"  # A backup that contains this file was taken during an exchange.
JOURNAL, STAGED = WORK_DIRECTORY / "journal.json", WORK_DIRECTORY / "staged"
KEPT_PREFIX = "before-"  # The ID of replaced files that are kept on the mirrors starts with this.
DAMAGE_HINT = "if the mirror's filesystem is damaged, read-only or full, add --new-filesystem to replace it"
RESERVE_SHARE = 0.05  # Staging leaves this share of a filesystem to the running service.


class Phase(IntEnum):
    """The work that an unfinished restore does next. The data is untouched before CLEARING."""

    STAGING = 1  # The backup is copied beside the data.
    STOPPING = 2
    CLEARING = 3  # The old files are moved aside.
    FILLING = 4  # A restore in place deletes the old files, and copies the backup.
    PLACING = 5  # The new files are moved to their paths.
    STARTING = 6


class Journal(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished restore."""

    backup: str
    from_cluster: str | None
    kept: str  # The directory for the replaced files.
    in_place: bool = False
    phase: Phase = Phase.STAGING
    undo: str = ""  # For a restore in place, the backup of the replaced files.
    stopped: list[str] = []  # The resources that the restore has stopped.
    added: Additions = Additions()

    @property
    def needs_backup(self) -> bool:
        """Return whether files remain to be copied from the backup."""
        return self.phase <= (Phase.FILLING if self.in_place else Phase.STAGING)


class Exchange(ExitStack):
    """The mirrors of a hierarchy, which must be mounted on this node. The methods may raise OSError."""

    def __init__(self, layout: Layout) -> None:
        super().__init__()
        self._layout, self.roots = layout, list(layout.roots.values())
        self.journal: Journal | None = None
        self.is_open = False
        self._added = Additions()  # Those of the journal, or of the backup that is being planned.

    def open(self) -> None:
        """Keep the mirrors mounted, and read the journal."""
        for root in self.roots:
            unnamed = self.enter_context(tempfile.TemporaryFile(dir=root))  # noqa: SIM115
            if not root.is_mount() or os.fstat(unnamed.fileno()).st_dev != root.stat().st_dev:
                raise StepError(f"{root} is not mounted", f"check `kage status`; {DAMAGE_HINT}")
            if os.path.lexists(work := root / WORK_DIRECTORY) and not leftovers.is_private(work):
                hint = "if only its owner or mode has changed, give it to root with the mode 700"
                raise StepError(f"{work} is not a private directory of root", hint)
            if (journal := _read_journal(root)) is not None:
                self.journal = journal
                self._added = journal.added
        self.is_open = True

    def save(self, journal: Journal, **changes: Any) -> Journal:
        """Write the journal with some fields changed, and return it."""
        # If the write is interrupted, the file may have the new content, so nothing may be rolled back.
        self.journal = journal = msgspec.structs.replace(journal, **changes)
        self._added = journal.added
        root = next((root for root in self.roots if (root / JOURNAL).exists()), self.roots[0])
        content = msgspec.json.encode(journal)
        # Abandoning a staged copy must need no free space, because that copy may have filled the disk.
        with _pin_for_writing(root, JOURNAL) as path:
            if not (journal.phase is Phase.STAGING and path.exists() and path.read_bytes() == content):
                replace_file(path, content)
        return journal

    @property
    def is_closed(self) -> bool:
        """Return whether every mirror has the marker that blocks the service."""
        return all((root / MARKER).exists() for root in self.roots)

    def mark(self, marker: Path = MARKER) -> None:
        """Create a marker on every mirror, and return once it is durable."""
        for root in self.roots:
            with _pin_for_writing(root, marker) as path:
                replace_file(path, b"")
        self.flush()

    def unmark(self) -> None:
        """Allow the service to start."""
        for marker in (MIXED, MARKER):
            for root in self.roots:
                _delete_file(root, marker)
        self.flush()

    def kept(self) -> list[str]:
        """Return the IDs of the replaced files that earlier restores have kept."""
        paths = (path for root in self.roots for path in (root / WORK_DIRECTORY).glob(f"{KEPT_PREFIX}*"))
        return sorted({path.name for path in paths})

    def find_kept(self, name: str) -> dict[Path, Path]:
        """Return the place of the kept files on each mirror that has them, by its mount point."""
        return {root: place for root in self.roots if (place := root / WORK_DIRECTORY / name).is_dir()}

    @property
    def has_checkpoint(self) -> bool:
        """Return whether a repetition could continue a copy."""
        return any((root / STAGED / CHECKPOINT).exists() for root in self.roots)

    def require_usable(self, base: Path) -> None:
        """Raise StepError if the backup that is mounted below `base` has incomplete files."""
        if any((below(base, root) / MIXED).exists() for root in self.roots):
            raise DamagedBackupError("the backup was taken during a restore, so its files are incomplete")

    def require_readable(self) -> None:
        """Raise OSError if an inode of a mirror is damaged, because the exchange would not remove it."""
        points = [Path(mount.mount_point) for mount in read_mounts()]  # A container's files are not data.
        for root in self.roots:
            scan(root, {point.relative_to(root) for point in points if root in point.parents})

    def require_unused(self) -> None:
        """Raise StepError if a process could write to the data, or another filesystem is mounted in it."""
        writers.require_none(list(map(str, self.roots)))
        for point in (Path(mount.mount_point) for mount in read_mounts()):
            if point not in self.roots and any(map(point.is_relative_to, self.roots)):
                text = f"{point} is mounted inside the data, and no backup has its files"
                raise StepError(text, "unmount it, and run the same command again")

    def find_room(self, base: Path, added: Additions | None = None) -> tuple[int, bool]:
        """Return the size of the backup below `base`, and whether it fits only in place of the data."""
        self._added = added or Additions()
        total, in_place = 0, False
        for root in self._list_filled():
            excluded, disk = self._list_excluded(root), os.statvfs(root)
            needed = measure(below(base, root), excluded)
            total += needed.size
            staged = measure(root / STAGED)  # An interrupted copy is either continued or deleted.
            needed = needed._replace(size=needed.size - staged.size, inodes=needed.inodes - staged.inodes)
            inodes = disk.f_favail if disk.f_files else needed.inodes
            if (
                needed.size > (disk.f_bavail - RESERVE_SHARE * disk.f_blocks) * disk.f_frsize
                or needed.inodes > inodes
            ):
                in_place, current = True, measure(root, excluded)
                room = disk.f_bfree * disk.f_frsize + current.size
                if needed.size > room or needed.inodes > inodes + current.inodes:
                    raise StepError(
                        f"{root} has no room for the backup, which has {needed.size / 1e6:,.0f} MB in "
                        f"{needed.inodes:,} files",
                        "enlarge the mirror with `kage mirror grow`"
                        + "".join(f", or delete {name} with --release --backup" for name in self.kept()[:1]),
                    )
        return total, in_place

    def stage(self, base: Path, on_progress: Callable[[str], None]) -> None:
        """Copy the backup below `base` to the staging directories, or continue doing so."""
        assert self.journal is not None
        for root in self._list_filled():
            tree = Tree(below(base, root), self._list_excluded(root))
            with _pin_for_writing(root, STAGED) as staged:
                copy = StagedCopy(tree, staged, self.journal.backup, partial(self._locate, root))
                copy.run(self.flush, CopyProgress(root, on_progress).update)
        self.flush()

    def replace_data(self, journal: Journal, base: Path, on_progress: Callable[[str], None]) -> Journal:
        """Exchange the files, or continue doing so. The service must be stopped, and the mirrors marked."""
        if journal.phase is Phase.STOPPING:
            self.mark(MIXED)
            journal = self.save(journal, phase=Phase.CLEARING)
        if journal.phase is Phase.CLEARING:
            for root in self._list_filled() if self._added.are_kept else self.roots:
                self._move(root, root, root / WORK_DIRECTORY / journal.kept)
            self.flush()
            journal = self.save(journal, phase=Phase.FILLING if journal.in_place else Phase.PLACING)
        if journal.phase is Phase.FILLING:
            for root in self.roots:
                _delete_tree(root, WORK_DIRECTORY / journal.kept)
            self.flush()  # Until then, the filesystem may not reuse the space.
            self.stage(base, on_progress)
            journal = self.save(journal, phase=Phase.PLACING)
        if journal.phase is Phase.PLACING:
            for root in self._list_filled():
                self._move(root, root / _source(journal), root)
            for path in map(Path, self._added.paths):
                if not os.path.lexists(path):
                    _make_directory(path, 0o777)
                    file_labels.label_new(path, self._layout.locate(path))
            self.flush()
            journal = self.save(journal, phase=Phase.STARTING)
        return journal

    def end(self) -> None:
        """Delete the journal and the remains of the staged files, after the markers."""
        is_complete = self.journal is not None and self.journal.phase is Phase.STARTING
        self.discard(_source(self.journal) if self.journal and is_complete else STAGED)

    def discard(self, directory: Path) -> None:
        """Delete a directory on all mirrors, and then the journal."""
        for root in self.roots:
            if directory != STAGED and (root / directory).exists():  # A partial tree must lose its name.
                _delete_tree(root, STAGED)
                user_paths.rename(root / directory, root / STAGED)
        self.flush()
        for root in self.roots:
            _delete_tree(root, STAGED)
        for root in self.roots:
            _delete_file(root, JOURNAL)
            with suppress(OSError):  # The directory has kept files, or does not exist.
                (root / WORK_DIRECTORY).rmdir()
        self.flush()
        self.journal = None

    def label_new_filesystems(self) -> None:
        """Give the policy's SELinux labels to the directories that mkfs has created."""
        for root in self.roots if file_labels.is_enabled() else ():
            names = [*self._layout.nested(root), Path("lost+found"), WORK_DIRECTORY]
            for path in sorted({root / item for name in names for item in (name, *name.parents)}):
                if path.is_dir() and file_labels.read_label(path) is None:
                    file_labels.write_label(path, file_labels.read_label(path.parent))
                    file_labels.label_new(path)

    def _locate(self, root: Path, name: Path) -> Path:
        return self._layout.locate(root / name)

    def _list_filled(self) -> list[Path]:
        """Return the mount points of the mirrors that the backup has."""
        return [root for root in self.roots if str(root) not in self._added.paths]

    def _list_added(self, root: Path) -> list[Path]:
        return [path.relative_to(root) for path in map(Path, self._added.paths) if root in path.parents]

    def _list_excluded(self, root: Path) -> list[Path]:
        return [*self._layout.excluded(root), *(self._list_added(root) if self._added.are_kept else ())]

    def _move(self, root: Path, source: Path, target: Path) -> None:
        added = self._list_added(root)
        fixed = {parent for path in (*self._layout.nested(root), *added) for parent in path.parents}
        fixed |= {path for path in added if (source / path).is_dir() and not (source / path).is_symlink()}
        _move_entries(source, target, Path(), fixed=fixed, excluded=self._list_excluded(root))

    def flush(self) -> None:
        """Make everything that has been written to the mirrors' filesystems durable."""
        host.run("sync", "--file-system", "--", *map(str, self.roots))


def _read_journal(root: Path) -> Journal | None:
    """Return the journal on a mirror, or None. Raise StepError if it is damaged."""
    with suppress(FileNotFoundError), pin_work_directory(root) as work:
        try:
            return read_document(StoreKind.RESTORE_JOURNAL, work / JOURNAL.name, Journal).content
        except DamagedDocumentError as error:
            text = str(error).replace(str(work), str(root / WORK_DIRECTORY))
            raise StepError(text, f"repair the file; {DAMAGE_HINT}") from error
    return None


@contextmanager
def _pin_for_writing(root: Path, name: Path) -> Iterator[Path]:
    """Create a mirror's work directory if it is missing, and yield a pinned path to its entry `name`."""
    _make_directory(root / WORK_DIRECTORY, 0o700)
    with pin_work_directory(root) as work:
        yield work / name.relative_to(WORK_DIRECTORY)


def _delete_file(root: Path, name: Path) -> None:
    with suppress(FileNotFoundError), pin_work_directory(root) as work:
        (work / name.relative_to(WORK_DIRECTORY)).unlink()


def _delete_tree(root: Path, name: Path) -> None:
    if os.path.lexists(root / WORK_DIRECTORY):
        with pin_work_directory(root) as work:
            delete_copy(work / name.relative_to(WORK_DIRECTORY))


def _make_directory(path: Path, mode: int) -> None:
    """Create a directory and its parents, unless the name exists. No user's link may lead there."""
    if not os.path.lexists(path):
        _make_directory(path.parent, mode)
        with user_paths.pin_parent(path) as new:
            new.mkdir(mode=mode, exist_ok=True)


def _source(journal: Journal) -> Path:
    return WORK_DIRECTORY / journal.backup if journal.backup.startswith(KEPT_PREFIX) else STAGED


def _move_entries(
    source: Path, target: Path, name: Path, *, fixed: Collection[Path], excluded: Collection[Path]
) -> None:
    """Rename the entries of a directory. The `fixed` directories lead to mount points, so they stay."""
    _make_directory(target / name, 0o700)
    copy_directory_attributes(source / name, target / name)
    for entry in [name / path.name for path in (source / name).iterdir()]:
        if entry in excluded:
            continue
        if entry in fixed:
            _move_entries(source, target, entry, fixed=fixed, excluded=excluded)
        else:
            user_paths.rename(source / entry, target / entry)
