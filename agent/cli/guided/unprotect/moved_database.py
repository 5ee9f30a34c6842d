"""Finds the unit and the paths of a database that `kage protect` has moved to /mnt, as release 0.3.0 did."""

from __future__ import annotations

import os
import re
import shutil
import stat
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.cli.guided import host
from agent.cli.guided.protect.engines import ENGINES, find_units
from agent.cli.guided.steps import StepError
from agent.cli.guided.unprotect.records import Directory
from agent.services.hosts.directories import make_private_parents
from agent.services.hosts.removal import move_record_path
from agent.system import file_labels, leftovers
from agent.system.atomic_file import replace_file
from agent.system.documents import DamagedDocumentError, read_document
from agent.system.programs import find_program
from agent.system.stores import StoreKind
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.postgresql.installation import CONFIGS

BACKUP_SUFFIX = ".before-unprotect"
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
    is_in_place = config.parent.resolve() == data
    for name in [Path("postgresql.conf")] if is_in_place else sorted(names - {Path("postgresql.auto.conf")}):
        source, target = data / name, config if name == Path("postgresql.conf") else config.parent / name
        if not source.is_file() or source.is_symlink():
            continue
        text, info = source.read_bytes().replace(_DISABLED, b""), source.stat()
        if not target.exists() or target.read_bytes() != text:
            if target.exists():
                _back_up(target)
            file_labels.make_directories(target.parent, 0o755)
            replace_file(target, text, mode=stat.S_IMODE(info.st_mode))
        os.chown(target, info.st_uid, info.st_gid, follow_symlinks=False)
        if not is_in_place:
            source.unlink()


def _back_up(file: Path) -> None:
    """Copy a file to the main private directory, because its own filesystem may be the database's volume."""
    backup, info = leftovers.unused_path(file, BACKUP_SUFFIX, leftovers.MAIN_DIRECTORY), file.stat()
    make_private_parents(backup)
    shutil.copy2(file, backup)
    os.chown(backup, info.st_uid, info.st_gid)


def _find_debian_cluster(data: Path) -> Origin | None:
    """Return the cluster whose data directory the moved postgresql.conf still names in a comment."""
    with suppress(FileNotFoundError):
        former = _DATA_DIRECTORY.findall((data / "postgresql.conf").read_bytes().replace(_DISABLED, b""))
        for config in sorted(CONFIGS.glob("*/*/postgresql.conf")):
            if former and _DATA_DIRECTORY.findall(config.read_bytes()) == former:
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
