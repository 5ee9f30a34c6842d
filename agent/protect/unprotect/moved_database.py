"""Finds the unit and the paths of a database that `kage protect` has moved to /mnt, as release 0.3.0 did."""

import os
import re
import shutil
import stat
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.api.requests.files import FileState
from agent.guided import host
from agent.guided.hosts.directories import make_private_parents
from agent.guided.hosts.removal import move_record_path
from agent.guided.steps import StepError
from agent.protect.inspection.engines import ENGINES, find_units
from agent.protect.unprotect.records import Directory
from agent.readiness.comparison.scope import has_trusted_links
from agent.readiness.files import disk
from agent.storage.documents import DamagedDocumentError, read_document
from agent.storage.stores import StoreKind
from agent.system.files import leftovers, user_paths
from agent.system.processes.programs import find_program
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.postgresql.installation import CONFIGS

BACKUP_SUFFIX = ".before-unprotect"
_NEW_DIRECTORY = FileState(user=str(os.geteuid()), group=str(os.getegid()), mode=0o755)
_DISABLED = b"# Disabled by kage protect: "
_DATA_DIRECTORY = re.compile(rb"^[ \t]*data_directory[ \t=]+'([^']+)'", re.MULTILINE)


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """The unit that ran a database before it was moved, and the paths that this unit uses."""

    kit: str
    unit: str
    data: str
    config: str | None = None

    def directory(self, source: Path) -> Directory:
        """Return the copy that takes the database from `source` back to its unit."""
        config = self.config if self.kit == "postgresql" else None
        target = Path(self.data).resolve()
        if not has_trusted_links(Path(self.data)) and not _has_same_owner(target, source):
            raise StepError(
                f"a user's symbolic link leads from {self.data} to {target}, which belongs to another user",
                "remove that link, and run the same command again; nothing was changed",
            )
        return Directory(
            source=str(source),
            target=str(target),
            postgresql_config=config or "",
            is_volume=any(mount.mount_point == str(target) for mount in read_mounts()),
        )


def find_origin(name: str, kit: str, data: Path, state_dir: Path) -> Origin | None:
    """Return the origin of a database that `kage protect` has moved to `data`, or None if it is unknown."""
    if data != Path("/mnt", name, "data"):
        return None
    try:
        origin = read_document(StoreKind.MOVED_DATABASE, move_record_path(state_dir, name), Origin).content
    except DamagedDocumentError:
        origin = None
    if origin is None:
        origin = _find_debian_cluster(data) if kit == "postgresql" else _find_packaged_server(kit)
    if origin is not None and host.is_running(origin.unit):
        raise StepError(
            f"{origin.unit} runs another database, in the directory to which {name} would return",
            "stop that unit, or move the hierarchy to another node; nothing was changed",
        )
    return origin


def restore_postgresql_config(data: Path, config: Path) -> None:
    """Move the settings that are still in a data directory back to the directory of `config`."""
    names = {path.relative_to(config.parent) for path in config.parent.rglob("*")}
    names |= {path.relative_to(data) for pattern in ("*.conf", "conf.d/*") for path in data.glob(pattern)}
    owner = user_paths.find_owner(data)
    is_in_place = config.parent.resolve() == data
    for name in [Path("postgresql.conf")] if is_in_place else sorted(names - {Path("postgresql.auto.conf")}):
        source, target = data / name, config if name == Path("postgresql.conf") else config.parent / name
        if not source.is_file() or source.is_symlink():
            continue
        with user_paths.acting_as(owner), user_paths.open_file(source) as file:
            text, info = file.read().replace(_DISABLED, b""), os.fstat(file.fileno())
        with suppress(PermissionError):  # A user's link is replaced instead of its target.
            target = user_paths.resolve(target)
        is_file = target.is_file() and not target.is_symlink()
        if is_file and user_paths.read_bytes(target) != text:
            _back_up(target)
        state = FileState(user=str(info.st_uid), group=str(info.st_gid), mode=stat.S_IMODE(info.st_mode))
        disk.write_file(target, state, text, dict.fromkeys(map(str, target.parents), _NEW_DIRECTORY))
        if not is_in_place:
            user_paths.call_as(owner, source.unlink)


def _back_up(file: Path) -> None:
    """Copy a file to the main private directory, because its own filesystem may be the database's volume."""
    backup = leftovers.unused_path(file, BACKUP_SUFFIX, leftovers.MAIN_DIRECTORY)
    make_private_parents(backup)
    with user_paths.open_file(file) as opened:
        shutil.copy2(f"/proc/self/fd/{opened.fileno()}", backup)
        info = os.fstat(opened.fileno())
    os.chown(backup, info.st_uid, info.st_gid)


def _has_same_owner(path: Path, data: Path) -> bool:
    """Return whether the owner of `data` has a directory, or the nearest parent of one that is missing."""
    real = path.resolve()
    existing = next(item for item in (real, *real.parents) if item.exists())
    return existing.stat().st_uid == data.stat().st_uid


def _find_debian_cluster(data: Path) -> Origin | None:
    """Return the cluster whose data directory the moved postgresql.conf still names in a comment."""
    with suppress(FileNotFoundError):
        former = _DATA_DIRECTORY.findall(
            user_paths.read_bytes(data / "postgresql.conf").replace(_DISABLED, b"")
        )
        for config in sorted(CONFIGS.glob("*/*/postgresql.conf")):
            is_match = former and _DATA_DIRECTORY.findall(user_paths.read_bytes(config)) == former
            # The database's user can write both files, and so choose the directory that would be replaced.
            if is_match and _has_same_owner(Path(os.fsdecode(former[-1])), data):
                unit = f"postgresql@{config.parts[-3]}-{config.parts[-2]}.service"
                return Origin(kit="postgresql", unit=unit, data=os.fsdecode(former[-1]), config=str(config))
    return None


def _find_packaged_server(kit: str) -> Origin | None:
    """Return this host's only MariaDB or MySQL unit, if it takes its paths from the system's option files."""
    units, program = find_units(ENGINES[kit], kit), next(filter(find_program, ENGINES[kit].processes), None)
    if len(units) != 1 or program is None:
        return None
    if re.search("--datadir|--defaults-", host.systemctl("show", "-pExecStart,Environment", "--", units[0])):
        return None
    found = re.search(r"^datadir +(/.*)$", host.run(program, "--help", "--verbose"), re.MULTILINE)
    return Origin(kit=kit, unit=units[0], data=found[1]) if found else None
