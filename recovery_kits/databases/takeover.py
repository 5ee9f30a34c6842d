"""Helpers with which the database kits state what a takeover of their server needs."""

import asyncio
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from agent.system.files import user_paths
from recovery_kits.contract import DataPath, Run, Same
from recovery_kits.databases.kit import DatabaseParameters
from recovery_kits.databases.listeners import tcp_listeners
from recovery_kits.linux.processes import Process
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.output import read_output

MAX_CONFIG_FILES = 1_000
MAX_LINK_DEPTH = 8  # How many times a linked directory may contain a link to a further directory.
# A link with one of these suffixes leads to configuration, a certificate, a log or a socket, and not to data.
_NOT_DATA = frozenset({".conf", ".cnf", ".pem", ".crt", ".key", ".crl", ".log", ".err", ".sock"})


class Include(NamedTuple):
    """A directive that makes a server read further configuration files."""

    path: Path
    pattern: str = ""  # If `path` is a directory, the glob pattern of the files that the server reads.


@dataclass
class ConfigTree:
    """A server's configuration files, with all the files and directories that they include."""

    files: list[Path] = field(default_factory=list)  # Includes optional files that do not exist.
    listings: list[Path] = field(default_factory=list)  # Each included directory, joined with its pattern.

    def items(self) -> list[Same]:
        """Return the items that are equal on two nodes only if both would read the same configuration."""
        return [
            *(Same("file", str(path)) for path in self.files),
            *(Same("listing", str(path)) for path in self.listings),
        ]

    def existing(self) -> list[Path]:
        """Return the files that exist. Performs blocking disk I/O."""
        return [path for path in self.files if path.exists()]


def drop_unreadable(items: Iterable[Same], user: str) -> list[Same]:
    """Return the items without the files and listings that `user` may not read. Performs blocking disk I/O.

    The user chooses these paths in its settings, and root reads, shows and copies what it compares.
    """

    def is_allowed(item: Same) -> bool:
        path = Path(item.name)
        if item.kind == "listing":
            return _may_read(path.parent) and all(map(_may_read, path.parent.glob(path.name)))
        return item.kind != "file" or _may_read(path)

    with user_paths.acting_as(user):
        return list(filter(is_allowed, items))


def _may_read(path: Path) -> bool:
    """Return False if the current thread is denied a file or a directory. A missing one is not denied."""
    try:
        if path.is_dir():
            os.scandir(path).close()
            (path / "..").lstat()  # This needs the permission to search the directory.
        else:
            user_paths.open_file(path).close()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return True


async def identity(parameters: DatabaseParameters, read_id: Callable[[Path], str] | None) -> dict[str, str]:
    """Return the values that are equal on two nodes only if both would start the same database.

    `read_id` returns the ID that is stored in a data directory, or "" if this node does not have the data.
    It is None if a takeover would mount other data on that directory.
    """
    names = ("data", "config", "programs", "user", "port")
    values = {f"the parameter `{name}`": str(getattr(parameters, name) or "unset") for name in names}
    if parameters.unit:
        values["the parameter `unit`"] = parameters.unit
    if read_id and (database_id := await asyncio.to_thread(_read_id_as_user, parameters, read_id)):
        values[f"the ID of the database in {parameters.data}"] = database_id
    return values


def _read_id_as_user(parameters: DatabaseParameters, read_id: Callable[[Path], str]) -> str:
    try:
        user = parameters.user or user_paths.find_owner(parameters.data)
        return user_paths.call_as(user, read_id, parameters.data)
    except FileNotFoundError:
        return ""


async def listeners(server_processes: Iterable[Process]) -> list[tuple[str, int]]:
    """Return the address and port of each TCP socket on which the processes listen."""
    found = await asyncio.to_thread(lambda: [tcp_listeners(process) for process in server_processes])
    return sorted({(str(address), port) for endpoints in found for address, port in endpoints})


def read_config_tree(
    roots: Iterable[Path], parse: Callable[[str, Path], Iterable[Include]], user: str
) -> ConfigTree:
    """Follow the include directives of configuration files. Performs blocking disk I/O and may raise OSError.

    `parse` returns the directives in a text, given the directory of the file that contains it. A file or
    directory that `user` may not read is listed, but not opened.
    """
    tree, pending = ConfigTree(), [Include(root) for root in roots]
    while pending:
        include = pending.pop(0)
        path = Path(os.path.normpath(include.path))
        if include.pattern and path / include.pattern not in tree.listings:
            tree.listings.append(path / include.pattern)
            with suppress(PermissionError), user_paths.acting_as(user):
                pending += map(Include, sorted(path.glob(include.pattern)))
        elif not include.pattern and path not in tree.files:
            if len(tree.files) == MAX_CONFIG_FILES:
                raise OSError(f"the configuration includes more than {MAX_CONFIG_FILES} files")
            tree.files.append(path)
            with suppress(PermissionError), user_paths.acting_as(user):
                pending += parse(user_paths.read_text(path), path.parent) if path.is_file() else ()
    return tree


async def find_files(run: Run, user: str, directories: Iterable[Path], *condition: str) -> list[Path]:
    """Return the entries below the directories that `user` can list, and that meet a find(1) condition.

    A subprocess reads the directories, because they may be very large. May raise CommandFailed or OSError.
    """
    roots = await asyncio.to_thread(
        user_paths.call_as,
        user,
        lambda: [str(path) for path in directories if _may_read(path) and path.is_dir()],
    )
    if not roots:
        return []
    closed = ("-name", "lost+found", "-o", "-type", "d", "!", "(", "-readable", "-executable", ")")
    options = ("-ignore_readdir_race", "-mindepth", "1", "(", *closed, ")", "-prune", "-o")
    output = await read_output(
        run, *await asyncio.to_thread(as_user, user), "find", "-H", *roots, *options, *condition, "-print"
    )
    return sorted({Path(line) for line in output.splitlines()})


async def with_links(
    run: Run, user: str, paths: Sequence[DataPath], ignored: Collection[Path] = ()
) -> list[DataPath]:
    """Return `paths`, followed by the symbolic links in them through which the server reaches further data.

    `ignored` lists links that do not lead to data. May raise CommandFailed or OSError.
    """
    found, searched, pending = list(paths), set[str](), [data.path for data in paths]
    for _ in range(MAX_LINK_DEPTH):
        targets = await asyncio.to_thread(_by_target, pending)
        links = await find_files(
            run, user, [targets[real] for real in targets.keys() - searched], "-type", "l"
        )
        searched |= targets.keys()
        known = {*ignored, *(data.path for data in found)}
        pending = [link for link in links if link not in known and link.suffix not in _NOT_DATA]
        if not pending:
            return found
        found += [DataPath(link, "the symbolic link") for link in pending]
    raise OSError(f"the symbolic links in {paths[0].path} are nested more than {MAX_LINK_DEPTH} levels deep")


def _by_target(paths: Iterable[Path]) -> dict[str, Path]:
    return {os.path.realpath(path): path for path in paths}
