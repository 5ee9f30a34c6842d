"""Locates the executables and configuration of MariaDB or MySQL on this node."""

import asyncio
import json
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agent.system.files import user_paths
from agent.system.package_hints import install_hint
from recovery_kits.contract import Run, Same
from recovery_kits.databases.kit import (
    DatabaseParameters,
    Installation,
    MissingPrerequisiteError,
    server_user,
)
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.output import read_output

PROGRAM_DIRS = (Path("/usr/sbin"), Path("/usr/libexec"), Path("/usr/bin"))
SYSTEM_CONFIGS = ("my.cnf", "my.cnf.d/*.cnf", "mysql/my.cnf", "mysql/*conf.d/*.cnf")  # Relative to /etc.
_LOG_ERROR = re.compile(r"--log[-_]error(?:=(.*?))?(?= --|\s*$)")


@dataclass(frozen=True)
class Product:
    """The names that differ between MariaDB and MySQL."""

    name: str
    servers: tuple[str, ...]  # The names of the server executable, in order of preference.
    clients: tuple[str, ...]
    initializer: str  # The command that creates a data directory.
    marker: str  # A file that only this product creates in its data directory.


MARIADB = Product(
    "MariaDB", ("mariadbd", "mysqld"), ("mariadb", "mysql"), "mariadb-install-db", "aria_log_control"
)
MYSQL = Product("MySQL", ("mysqld",), ("mysql",), "mysqld --initialize", "mysql.ibd")


@dataclass(frozen=True)
class MariadbInstallation(Installation):
    """The command line that starts one MariaDB or MySQL server, with its client and configuration file."""

    command: tuple[str, ...]
    client: str
    config: Path | None  # None if the server uses the system's configuration files.

    def requirements(self) -> list[Same]:
        """Return the user, server executable and configuration files, which must match on every node."""
        system = (path for pattern in SYSTEM_CONFIGS for path in sorted(Path("/etc").glob(pattern)))
        config_files = [Same("file", str(path)) for path in ([self.config] if self.config else system)]
        return [*super().requirements(), Same("program", self.command[0]), *config_files]

    async def settings(self, run: Run) -> Mapping[str, str]:
        """Return the server's effective settings from `mariadbd --verbose --help`, with hyphenated names.

        May raise CommandFailed or OSError.
        """
        output = await read_output(
            run, *await asyncio.to_thread(as_user, self.user), *self.command, "--verbose", "--help"
        )
        pairs = (line.split(None, 1) for line in output.splitlines())
        return {pair[0]: pair[1].strip() for pair in pairs if len(pair) == 2}

    async def error_log(self, run: Run) -> str:
        """Return the file that `log-error` names, which may be relative to the data directory, or "".

        MySQL omits this value from its settings. May raise CommandFailed or OSError.
        """
        defaults = [f"--defaults-file={self.config}"] if self.config else []
        output = await read_output(
            run, *await asyncio.to_thread(as_user, self.user), self.command[0], *defaults, "--print-defaults"
        )
        if not (names := _LOG_ERROR.findall(output)):
            return ""
        name = names[-1] or socket.gethostname().partition(".")[0]
        return name if Path(name).suffix else f"{name}.err"


def find_installation(parameters: DatabaseParameters, product: Product = MARIADB) -> MariadbInstallation:
    """Locate the server, client and configuration file for a resource. Blocks for a few milliseconds.

    Raise `MissingPrerequisiteError` if the data, user or executables are missing, or OSError on an I/O error.
    """
    data = parameters.data
    if not (data / "mysql").is_dir():
        raise MissingPrerequisiteError(
            f"{data} is not a {product.name} data directory",
            f"correct `data`, or initialize the data directory with {product.initializer}",
        )
    account = server_user(data, parameters.user)
    directories = (parameters.programs,) if parameters.programs else PROGRAM_DIRS
    server, client = (
        _find_executable(product.servers, directories),
        _find_executable(product.clients, directories),
    )
    if not server or not client:
        raise MissingPrerequisiteError(
            f"cannot find the {product.name} server and client in {' or '.join(map(str, directories))}",
            f"{install_hint(product.servers[0])}, or set `programs`",
        )
    data_config = data / "my.cnf"
    file = parameters.config or (data_config if not parameters.unit and data_config.exists() else None)
    command = [server, *([f"--defaults-file={file}"] if file else []), f"--datadir={data}"]
    command += [f"--port={parameters.port}"] if parameters.port else []
    return MariadbInstallation(account.pw_name, account.pw_dir, tuple(command), client, file)


def require_same_product(data: Path, settings: Mapping[str, str]) -> None:
    """Raise `MissingPrerequisiteError` if MySQL would open the data of MariaDB, or the reverse.

    The server would try to upgrade the data, and could damage it. Performs blocking disk I/O.
    """
    server, other = (MARIADB, MYSQL) if "MariaDB" in settings.get("version", "") else (MYSQL, MARIADB)
    if (data / other.marker).exists() and not (data / server.marker).exists():
        raise MissingPrerequisiteError(
            f"{data} contains {other.name} data, but this node's server is {server.name}",
            f'install {other.name} and set kit = "{other.name.lower()}", or set `programs`',
        )


def persisted_settings(data: Path) -> dict[str, str]:
    """Return the settings of MySQL's `SET PERSIST`, which override its files, with hyphenated names.

    Performs blocking disk I/O. Raise `MissingPrerequisiteError` if the file is damaged.
    """
    path = data / "mysqld-auto.cnf"
    try:
        sections = json.loads(user_paths.read_bytes(path) or b"{}")
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise MissingPrerequisiteError(
            f"{path} is not valid JSON: {error}", "repair or delete the file"
        ) from error
    return dict(_persisted_values(sections))


def _persisted_values(section: object) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each setting. The nesting of the sections depends on MySQL's version."""
    for name, entry in section.items() if isinstance(section, dict) else ():
        if isinstance(entry, dict) and "Value" in entry:
            yield name.replace("_", "-"), str(entry["Value"])
        else:
            yield from _persisted_values(entry)


def series(version: str) -> tuple[int, ...]:
    """Return a version's release series, such as (10, 11) for `10.11.18-MariaDB`, or () if it is invalid."""
    match = re.match(r"(\d+)\.(\d+)\.", version)
    return tuple(map(int, match.groups())) if match else ()


def data_version(data: Path) -> str:
    """Return the MariaDB version that created or last upgraded a data directory, or "" if unknown."""
    versions = []
    for file in data.glob("m*_upgrade_info"):
        with suppress(PermissionError):  # An upgrade that root has run may have left a private file.
            versions.append(user_paths.read_text(file).strip("\0\n"))
    return max(versions, key=series, default="")


def _find_executable(names: Sequence[str], directories: Sequence[Path]) -> str:
    candidates = (directory / name for name in names for directory in directories)
    return next((str(path) for path in candidates if path.exists()), "")
