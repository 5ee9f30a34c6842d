"""Locates MariaDB's executables and configuration on this node."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.contract import Run, Same
from recovery_kits.databases.kit import (
    DatabaseParameters,
    Installation,
    MissingPrerequisiteError,
    server_user,
)
from recovery_kits.databases.server import as_user

PROGRAM_DIRS = (Path("/usr/sbin"), Path("/usr/libexec"), Path("/usr/bin"))
SERVERS, CLIENTS = ("mariadbd", "mysqld"), ("mariadb", "mysql")
SYSTEM_CONFIGS = ("my.cnf", "my.cnf.d/*.cnf", "mysql/my.cnf", "mysql/*conf.d/*.cnf")  # Relative to /etc.


@dataclass(frozen=True)
class MariadbInstallation(Installation):
    """The command line that starts one MariaDB server, with its client executable and configuration file."""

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
        output = await run(*as_user(self.user), *self.command, "--verbose", "--help")
        pairs = (line.split(None, 1) for line in output.splitlines())
        return {pair[0]: pair[1].strip() for pair in pairs if len(pair) == 2}


def find_installation(parameters: DatabaseParameters) -> MariadbInstallation:
    """Locate the MariaDB server, client and configuration file for a resource. Blocks for a few milliseconds.

    Raise `MissingPrerequisiteError` if the data, user or executables are missing, or OSError on an I/O error.
    """
    data = parameters.data
    if not (data / "mysql").is_dir():
        raise MissingPrerequisiteError(
            f"{data} is not a MariaDB data directory",
            "correct `data`, or initialize the data directory with mariadb-install-db",
        )
    account = server_user(data, parameters.user)
    directories = (parameters.programs,) if parameters.programs else PROGRAM_DIRS
    server, client = _find_executable(SERVERS, directories), _find_executable(CLIENTS, directories)
    if not server or not client:
        raise MissingPrerequisiteError(
            f"cannot find the MariaDB server and client in {' or '.join(map(str, directories))}",
            "install mariadb-server, or set `programs`",
        )
    data_config = data / "my.cnf"
    file = parameters.config or (data_config if data_config.exists() else None)
    command = [server, *([f"--defaults-file={file}"] if file else []), f"--datadir={data}"]
    command += [f"--port={parameters.port}"] if parameters.port else []
    return MariadbInstallation(account.pw_name, account.pw_dir, tuple(command), client, file)


def series(version: str) -> tuple[int, ...]:
    """Return a version's release series, such as (10, 11) for `10.11.18-MariaDB`, or () if it is invalid."""
    match = re.match(r"(\d+)\.(\d+)\.", version)
    return tuple(map(int, match.groups())) if match else ()


def data_version(data: Path) -> str:
    """Return the MariaDB version that created or last upgraded a data directory, or "" if unknown."""
    versions = (file.read_text(errors="replace").strip("\0\n") for file in data.glob("m*_upgrade_info"))
    return max(versions, key=series, default="")


def _find_executable(names: Sequence[str], directories: Sequence[Path]) -> str:
    candidates = (directory / name for name in names for directory in directories)
    return next((str(path) for path in candidates if path.exists()), "")
