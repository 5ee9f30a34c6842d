"""Finds where a MariaDB or MySQL server stores its data, and what it loads from the host.

Settings are read from the configuration files and not from the running server, because a takeover starts a
new server. No query is needed. Functions may raise CommandFailed or OSError.
"""

import asyncio
import re
import uuid
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from agent.system.files import user_paths
from agent.system.processes import procfs
from agent.system.text import is_nameable
from recovery_kits.contract import DataPath, NeededFile, Run, Same, TakeoverNeeds
from recovery_kits.databases.kit import DatabaseParameters
from recovery_kits.databases.takeover import (
    Include,
    drop_unreadable,
    find_files,
    identity,
    listeners,
    read_config_tree,
    with_links,
)
from recovery_kits.linux.processes import Process
from recovery_kits.linux.users import as_user
from recovery_kits.mariadb.installation import MariadbInstallation, persisted_settings
from recovery_kits.mariadb.validation import UNSET
from recovery_kits.sdk.output import read_output

_DATA_SETTINGS = {  # The settings that name a directory or file with data, relative to the data directory.
    "innodb-data-home-dir": "the InnoDB data directory",
    "innodb-log-group-home-dir": "the redo log directory",
    "innodb-undo-directory": "the undo log directory",
    "innodb-doublewrite-dir": "the doublewrite directory",
    "aria-log-dir-path": "the Aria log directory",
    "rocksdb-datadir": "the RocksDB data directory",
    "rocksdb-wal-dir": "the RocksDB log directory",
    "keyring-file-data": "the keyring",
}
_LOG_SETTINGS = {  # The settings that name the prefix of files with data.
    "log-bin": "the binary log directory",
    "log-bin-index": "the directory of the binary log index",
    "relay-log": "the relay log directory",
    "relay-log-index": "the directory of the relay log index",
}
_SAME_FILES = (  # The settings that name a file whose contents must be the same on every node.
    *("init-file", "ssl-ca", "ssl-crl", "des-key-file", "ft-stopword-file"),
    "file-key-management-filename",
)
_SYSTEM_CONFIGS = (Path("/etc/my.cnf"), Path("/etc/mysql/my.cnf"))
_UNSET = frozenset({"", UNSET, "NULL"})
_INCLUDE = re.compile(r"^[ \t]*!include(dir)?[ \t]+(\S.*?)[ \t\r]*$", re.MULTILINE)
_PLUGIN_OPTION = re.compile(r"--(?:loose[-_])?(?:early[-_])?plugin[-_]load(?:[-_]add)?=(\S+)")


def database_id(data: Path) -> str:
    """Return the UUID that the server assigned to a data directory, or "" if this node does not have it."""
    if (auto := data / "auto.cnf").exists():  # MySQL
        return user_paths.read_text(auto).partition("server-uuid=")[2].strip()
    if (control := data / "aria_log_control").exists():  # MariaDB
        return str(uuid.UUID(bytes=user_paths.read_bytes(control, 20)[4:].ljust(16)))
    return ""


async def data_paths(run: Run, data: Path, installed: MariadbInstallation) -> list[DataPath]:
    """Return the data directory, the directories of InnoDB and of the logs, and all links to further data."""
    values = await _settings(run, data, installed)
    paths = [DataPath(data, "the data directory")]
    paths += [DataPath(data / values[name], what) for name, what in _DATA_SETTINGS.items() if name in values]
    paths += [
        DataPath((data / values[name]).parent, what) for name, what in _LOG_SETTINGS.items() if name in values
    ]
    home = data / values.get("innodb-data-home-dir", "")
    for entry in _split(values.get("innodb-data-file-path", "")):
        paths.append(DataPath(home / entry.partition(":")[0], "the InnoDB system tablespace"))
    for entry in _split(values.get("innodb-directories", "")):
        paths.append(DataPath(data / entry, "the InnoDB tablespace directory"))
    paths = await with_links(run, installed.user, paths)
    # MariaDB records the location of a table that was created with DATA DIRECTORY in an .isl file.
    pointers = await find_files(run, installed.user, [data], "-name", "*.isl")
    tables = await asyncio.to_thread(
        user_paths.call_as, installed.user, lambda: [user_paths.read_text(file).strip() for file in pointers]
    )
    return [*paths, *(DataPath(data / table, "the table file") for table in tables)]


async def takeover_needs(
    run: Run, parameters: DatabaseParameters, installed: MariadbInstallation, main: Collection[Process]
) -> TakeoverNeeds:
    """Return the configuration, plugins, certificates and directories that the server uses.

    `main` is the process of the running server.
    """
    data, user, pids = parameters.data, installed.user, [process.pid for process in main]
    values = await _settings(run, data, installed)
    defaults = [f"--defaults-file={installed.config}"] if installed.config else []
    options = await read_output(
        run, *await asyncio.to_thread(as_user, user), installed.command[0], *defaults, "--print-defaults"
    )
    configs = [installed.config] if installed.config else [*_SYSTEM_CONFIGS, Path(installed.home, ".my.cnf")]
    tree = await asyncio.to_thread(read_config_tree, configs, parse_includes, user)
    loaded = await asyncio.to_thread(lambda: dict(_plugins(data / values["plugin-dir"], options, pids)))
    loaded |= {data / values[name]: name for name in _SAME_FILES if name in values}
    readable = dict.fromkeys(await asyncio.to_thread(tree.existing), "the configuration") | loaded
    readable[Path(installed.client)] = "the health check"
    files = [NeededFile(path=str(path), why=why, user=user) for path, why in readable.items()]
    if "ssl-cert" in values:  # Each node may have a certificate of its own.
        certificate, key = (
            str(data / values.get(name, values["ssl-cert"])) for name in ("ssl-cert", "ssl-key")
        )
        files.append(NeededFile(path=certificate, why="ssl-cert", user=user))
        files.append(NeededFile(path=key, why="ssl-key", user=user, certificate=certificate))
    if "secure-file-priv" in values and await asyncio.to_thread(Path(values["secure-file-priv"]).exists):
        files.append(NeededFile(path=values["secure-file-priv"], why="secure-file-priv", user=user))
    files += [
        NeededFile(path=str(path), why=why, user=user, writable=True)
        for path, why in _written_directories(data, values)
    ]
    same = [*tree.items(), *(Same("file", str(path)) for path in loaded)]
    return TakeoverNeeds(
        same=await asyncio.to_thread(drop_unreadable, same, user),
        files=files,
        listeners=await listeners(main),
        identity=await identity(parameters, database_id),
    )


def parse_includes(text: str, _directory: Path) -> Iterator[Include]:
    """Yield the include directives of an option file. The server is started in the root directory."""
    for is_directory, name in _INCLUDE.findall(text):
        yield Include(Path("/", name), "*.cnf" if is_directory else "")


def _plugins(directory: Path, options: str, pids: Collection[int]) -> Iterator[tuple[Path, str]]:
    """Yield the plugin libraries that the server has loaded or is configured to load, with the reason."""
    real = directory.resolve()
    for pid in pids:  # The mapped files cover INSTALL PLUGIN, INSTALL COMPONENT and loadable functions.
        try:
            mappings = procfs.read_mappings(pid, (str(real),))
        except procfs.EXITED:
            continue
        for mapping in mappings:
            path = Path(mapping.resolve().path)
            if path.parent == real and is_nameable(path.name):
                yield directory / path.name, "a loaded plugin"
    for value in _PLUGIN_OPTION.findall(options):
        for entry in _split(value):
            library = entry.rpartition("=")[2]
            yield directory / (library if library.endswith(".so") else f"{library}.so"), "plugin-load"


def _written_directories(data: Path, values: Mapping[str, str]) -> Iterator[tuple[Path, str]]:
    """Yield the directories in which a starting server creates files, except those that the kit creates."""
    for entry in filter(None, values.get("tmpdir", "").split(":")):
        yield data / entry, "tmpdir"
    if "log-error" in values:
        yield (data / values["log-error"]).parent, "log-error"


async def _settings(run: Run, data: Path, installed: MariadbInstallation) -> dict[str, str]:
    """Return the settings with which a new server would start, omitting those that have no value."""
    persisted = await asyncio.to_thread(user_paths.call_as, installed.user, persisted_settings, data)
    settings = {**await installed.settings(run), **persisted}
    return {name: value for name, value in settings.items() if value not in _UNSET}


def _split(value: str) -> list[str]:
    return [entry for entry in value.split(";") if entry]
