"""Installs a set of files on a standby with a two-phase commit, and completes an interrupted set.

The first phase saves the previous versions, and writes each new one beside its file under a hidden name.
Renaming the journal commits the set. The second phase only renames and removes files, so it needs neither
the owner nor free space.

Invariants:
- Before the commit, no file of the application changes. After it, the set is completed before a start.
- A start waits at most `START_TIMEOUT_S` for that, once, and never fails because of it.
- A file that was changed after it had been staged is left alone.
"""

import asyncio
import errno
import hashlib
import logging
import os
import shlex
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.api.requests.files import FileContent, FileState, copy_rank
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.text.phrases import message
from agent.executor.starts.data_placement import resolve
from agent.readiness.application_files import ApplicationFiles
from agent.readiness.comparison.history import Verdict, read_files
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Version
from agent.readiness.files import disk
from agent.runtime.context import ServiceContext
from agent.storage.documents import DocumentState, read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner, shielded
from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import CommandFailed

DIRECTORY = "staged-files"  # in the state directory
BACKUPS = f"{disk.BACKUPS}/followed"
MAX_BACKUPS = 20  # the sets of previous versions that are kept for each hierarchy
RESTORE_SCRIPT = "restore.sh"  # in the directory of a set's previous versions
MAX_LISTED_PATHS = 10
START_TIMEOUT_S = 3.0
PREPARE_TIMEOUT_S = 60.0
COMPLETE_TIMEOUT_S = 10.0
_JOURNAL_SUFFIXES = (".prepared", ".committed", ".discarded")

_log = logging.getLogger(__name__)


class StagedFile(msgspec.Struct, frozen=True):
    """The replacement of one file. A state is None if the file does not exist."""

    path: str
    before: FileState | None
    after: FileState | None
    version: Version


class StagedSet(msgspec.Struct, frozen=True):
    """The journal of a set, whose files are in the order of their installation."""

    owner: NodeId
    backup: str
    files: list[StagedFile]


class Journal:
    """The staged set of one hierarchy on the disk. The methods block, and raise OSError on failure."""

    def __init__(self, state_dir: Path, name: HierarchyId, scope: Scope) -> None:
        self._prepared = state_dir / DIRECTORY / f"{name}.prepared"
        self._committed = state_dir / DIRECTORY / f"{name}.committed"
        self._discarded = state_dir / DIRECTORY / f"{name}.discarded"
        self._backups = state_dir / BACKUPS / name
        self._name = name
        self._scope = scope

    def prepare(
        self, owner: NodeId, sources: Mapping[str, FileContent], verdicts: Mapping[str, Verdict]
    ) -> None:
        """Stage the owner's files. Raise ValueError if one of them cannot be installed on this host."""
        self.discard()
        present = {path: disk.read_file(Path(path), self._scope) for path in sources}
        readings = read_files(sources, self._scope)
        for path, source in sources.items():
            if path not in readings or readings[path].digest != verdicts[path].standby.digest:
                raise ValueError(f"{path} has just been changed on this node")
            if source.state is None and self._scope.settings(path):
                raise ValueError(f"{path} was deleted on the owner, but has an accepted setting of this node")
            _require_installable(Path(path), source, sources)
        files = [
            StagedFile(path, present[path][0], source.state, verdicts[path].owner.version)
            for path, source in sources.items()
        ]
        files.sort(key=lambda file: copy_rank(file.after, file.before))
        seconds, nanoseconds = divmod(time.time_ns(), 10**9)
        backup = self._backups / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(seconds))}-{nanoseconds:09}"
        staged = StagedSet(owner, str(backup), files)
        replace_file(self._prepared, msgspec.json.encode(staged))
        for directory in (self._backups.parent.parent, self._backups.parent, self._backups, backup):
            directory.mkdir(mode=0o700, exist_ok=True)
        replace_file(backup / RESTORE_SCRIPT, _build_restore_script(staged))
        for file in files:
            content = present[file.path][1]
            if file.before is not None:
                saved = backup / file.path.lstrip("/")
                saved.parent.mkdir(parents=True, exist_ok=True)
                disk.write_backup(saved, Path(file.path), file.before, content)
            if file.after is not None:
                source = sources[file.path]
                merged = self._scope.merge(file.path, source.content, content)
                disk.write_file(
                    Path(file.path), file.after, merged, source.parents, name=self._staged_name(file)
                )

    def commit(self) -> None:
        """Commit the prepared set. Raise ValueError if one of its files has changed."""
        if (staged := _read(self._prepared)) is None:
            raise FileNotFoundError(errno.ENOENT, "the journal is missing or damaged", str(self._prepared))
        for file in staged.files:
            if self._state_of(file) != file.before:
                raise ValueError(f"{file.path} has just been changed on this node")
        disk.rename_file(self._prepared, self._committed.name)

    def discard(self) -> None:
        """Remove the traces of a set that was not committed."""
        with suppress(FileNotFoundError):  # A commit that has timed out may still run, and must then fail.
            self._prepared.replace(self._discarded)
        if (staged := _read(self._discarded)) is None:
            return
        with suppress(FileNotFoundError):
            for file in staged.files:
                self._remove_staged(file)
            shutil.rmtree(self._backups / Path(staged.backup).name, ignore_errors=True)
            self._discarded.unlink()

    def complete(self) -> StagedSet | None:
        """Install the rest of the committed set, and return the files that now have their new version."""
        if (staged := _read(self._committed)) is None:
            return None
        for file in staged.files:
            path = Path(file.path)
            if self._state_of(file) == file.before:
                with suppress(FileNotFoundError):  # An earlier attempt has installed it.
                    if file.after is None:
                        disk.remove_file(path)
                    else:
                        disk.rename_file(path.with_name(self._staged_name(file)), path.name)
            self._remove_staged(file)
        installed = [file for file in staged.files if _is_same(self._state_of(file), file.after)]
        return StagedSet(staged.owner, staged.backup, installed)

    def finish(self) -> None:
        """Keep the journal of a completed set as that of an untried one, and delete the oldest sets."""
        disk.rename_file(self._committed, f"{self._name}@{time.time_ns():020}.untried")
        for journal in self._list_untried()[:-MAX_BACKUPS]:
            journal.unlink(missing_ok=True)
        for backup in sorted(self._backups.glob("*"))[:-MAX_BACKUPS]:
            shutil.rmtree(backup, ignore_errors=True)

    def find_untried(self) -> StagedSet | None:
        """Return the latest untried set whose files are all in place, and that can be undone, or None."""
        for journal in reversed(self._list_untried()):
            staged = _read(journal)
            can_restore = staged is not None and Path(staged.backup, RESTORE_SCRIPT).is_file()
            if staged and can_restore and all(map(self._is_in_place, staged.files)):
                return staged
        return None

    def forget_untried(self) -> None:
        """Delete the journals of the untried sets."""
        for journal in self._list_untried():
            journal.unlink(missing_ok=True)

    def _list_untried(self) -> list[Path]:
        return sorted(self._committed.parent.glob(f"{self._name}@*.untried"))

    def _is_in_place(self, file: StagedFile) -> bool:
        state = self._state_of(file)
        return _is_same(state, file.after) and state != file.before

    def _state_of(self, file: StagedFile) -> FileState | None:
        return disk.read_file(Path(file.path), self._scope)[0]

    def _staged_name(self, file: StagedFile) -> str:
        """Return a name that neither an `include` pattern nor a comparison selects."""
        return f".kagemusha-{hashlib.sha256(f'{self._name} {file.path}'.encode()).hexdigest()[:16]}~"

    def _remove_staged(self, file: StagedFile) -> None:
        with suppress(FileNotFoundError, NotADirectoryError):
            disk.remove_file(Path(file.path).with_name(self._staged_name(file)))


def _read(path: Path) -> StagedSet | None:
    """Return a journal, or None if it is missing or lost. A comparison finds the rest of a lost set."""
    document = read_document(StoreKind.STAGED_SET, path, StagedSet)
    document.require_replaceable()
    if document.state is DocumentState.UNKNOWN_FORMAT:
        raise OSError(errno.EINVAL, "the file has an unknown format; delete it", str(path))
    return document.content


def describe_restore(staged: StagedSet) -> str:
    """Return the command that restores the versions which a set has replaced."""
    return shlex.join(["sh", f"{staged.backup}/{RESTORE_SCRIPT}"])


def _build_restore_script(staged: StagedSet) -> bytes:
    """Return a shell script that undoes a set. Copying the whole backup would also alter the directories."""
    commands = list[list[str]]()
    for file in sorted(staged.files, key=lambda file: copy_rank(file.before, file.after)):
        if file.before is None:
            commands.append(["rm", "-f", file.path])
        else:
            commands.append(["cp", "-aT", "--remove-destination", staged.backup + file.path, file.path])
    if any("/systemd/system/" in file.path for file in staged.files):
        commands.append(["systemctl", "daemon-reload"])
    header = f"# Restores the files that the settings from {staged.owner} have replaced.\nset -e\n"
    return os.fsencode(header + "".join(f"{shlex.join(command)}\n" for command in commands))


def _is_same(first: FileState | None, second: FileState | None) -> bool:
    if first is None or second is None:
        return first is second
    return (first.link, first.shared_digest) == (second.link, second.shared_digest)


def _require_installable(path: Path, source: FileContent, sources: Mapping[str, FileContent]) -> None:
    if source.state is None:
        return
    if path.is_dir() and not path.is_symlink():
        raise ValueError(f"{path} is a directory on this node")
    if source.needs_target:
        target = resolve(path.parent / source.state.link)
        arriving = (
            resolve(Path(other).parent) / Path(other).name for other in sources if sources[other].state
        )
        if not (target.exists() or any(file.is_relative_to(target) for file in arriving)):
            raise ValueError(f"the target of the link {path} is missing on this node")


class StagedSets:
    """Installs the sets of all hierarchies on this node."""

    def __init__(self, context: ServiceContext, readiness: ApplicationFiles) -> None:
        self._context = context
        self._files = readiness
        self._preparer = DiskRunner(PREPARE_TIMEOUT_S)
        self._installer = DiskRunner(COMPLETE_TIMEOUT_S)  # A start never waits behind a preparation.
        self._lock = asyncio.Lock()
        self._complete = set[HierarchyId]()  # the hierarchies that are known to have no committed set
        self._waived = set[HierarchyId]()  # those for whose set a start has waited in vain

    async def before_start(self, tag: Tag) -> None:
        """Complete the committed set of a resource's hierarchy, if it may have one."""
        config = self._context.config
        for spec in config.cluster.hierarchies if config.follow else ():
            is_open = spec.name in config.follow and spec.name not in self._complete | self._waived
            if is_open and any(resource.tag == tag for resource in spec.resources):
                try:
                    async with asyncio.timeout(START_TIMEOUT_S):
                        await shielded(asyncio.ensure_future(self.complete(spec.name)))
                except (CommandFailed, OSError) as error:
                    self._waived.add(spec.name)
                    _log.warning(
                        "%s starts although its staged settings are incomplete: %r", spec.name, error
                    )

    async def find_interrupted(self) -> set[HierarchyId]:
        """Return the hierarchies for which an earlier run of the agent has left a journal."""
        directory = self._context.state_dir / DIRECTORY
        paths = await self._preparer.run(lambda: list(directory.glob("[!.]*")))
        return {HierarchyId(path.stem) for path in paths if path.suffix in _JOURNAL_SUFFIXES}

    async def discard(self, name: HierarchyId) -> None:
        """Remove the traces of a set that was not committed. May raise OSError."""
        await self._preparer.run(self._journal(name).discard)

    async def install(
        self,
        name: HierarchyId,
        owner: NodeId,
        sources: Mapping[str, FileContent],
        *,
        verdicts: Mapping[str, Verdict],
        may_commit: Callable[[], bool],
    ) -> None:
        """Stage, commit and complete a set. May raise CommandFailed, OSError or ValueError."""
        journal = self._journal(name)
        try:
            await self._preparer.run(lambda: journal.prepare(owner, sources, verdicts))
            async with self._lock:
                if may_commit():  # No await separates this test from the mark that makes a start wait.
                    self._complete.discard(name)
                    await self._installer.run(journal.commit)
        finally:
            await self._preparer.run(journal.discard)
        await self.complete(name)

    async def complete(self, name: HierarchyId) -> None:
        """Complete a hierarchy's committed set, if it has one. May raise CommandFailed or OSError."""
        if name in self._complete:
            return
        journal = self._journal(name)
        async with self._lock:
            if (staged := await self._installer.run(journal.complete)) is not None:
                paths = [file.path for file in staged.files]
                if any("/systemd/system/" in path for path in paths):
                    await self._files.run_command("systemctl", "daemon-reload")
                await self._files.history.adopt(name, {file.path: file.version for file in staged.files})
                text = message(
                    "settings-copied",
                    hierarchy=name,
                    items=list_paths(paths),
                    owner=staged.owner,
                    backup=staged.backup,
                )
                self._context.emit(Kind.SETTINGS_COPIED, Severity.INFO, text)
                await self._installer.run(journal.finish)
                self._files.check_soon(name)
            self._complete.add(name)
            self._waived.discard(name)

    def _journal(self, name: HierarchyId) -> Journal:
        return Journal(self._context.state_dir, name, self._files.scope(name))


def list_paths(paths: Sequence[str]) -> str:
    """Return the first of `paths` for a message, with the number of the others."""
    others = len(paths) - MAX_LISTED_PATHS
    return ", ".join(paths[:MAX_LISTED_PATHS]) + (f" (+{others})" if others > 0 else "")
