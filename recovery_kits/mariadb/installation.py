"""Where MariaDB is on this node, and how it is configured; `find` blocks for milliseconds."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.contract import Run, Same
from recovery_kits.databases.kit import DatabaseParameters, Installation, Missing, owner
from recovery_kits.databases.server import as_user

FOLDERS = (Path("/usr/sbin"), Path("/usr/libexec"), Path("/usr/bin"))
SERVERS, CLIENTS = ("mariadbd", "mysqld"), ("mariadb", "mysql")
SYSTEM_CONFIGS = ("my.cnf", "my.cnf.d/*.cnf", "mysql/my.cnf", "mysql/*conf.d/*.cnf")  # below /etc


@dataclass(frozen=True)
class MariadbInstallation(Installation):
    """The server with all that tells it from others, and a client."""

    command: tuple[str, ...]
    client: str
    config: Path | None  # None: the system's

    def needs(self) -> list[Same]:
        """With the server's program, and the files of its configuration."""
        system = (each for pattern in SYSTEM_CONFIGS for each in sorted(Path("/etc").glob(pattern)))
        named = [Same("file", str(each)) for each in ([self.config] if self.config else system)]
        return [*super().needs(), Same("program", self.command[0]), *named]

    async def settings(self, run: Run) -> Mapping[str, str]:
        """Its configuration as it reads it itself, names with hyphens. Raises CommandFailed, OSError."""
        told = await run(*as_user(self.user), *self.command, "--verbose", "--help")
        pairs = (line.split(None, 1) for line in told.splitlines())
        return {pair[0]: pair[1].strip() for pair in pairs if len(pair) == 2}


def find(given: DatabaseParameters) -> MariadbInstallation:
    """Raises Missing, OSError."""
    data = given.data
    if not (data / "mysql").is_dir():
        raise Missing(f"{data} has no MariaDB data", "correct `data`, or make it: mariadb-install-db")
    runner = owner(data, given.user)
    folders = (given.programs,) if given.programs else FOLDERS
    server, client = _first(SERVERS, folders), _first(CLIENTS, folders)
    if not server or not client:
        raise Missing(
            f"MariaDB's server and client aren't in {' or '.join(map(str, folders))}",
            "install mariadb-server, or set `programs`",
        )
    own = data / "my.cnf"
    file = given.config or (own if own.exists() else None)
    command = [server, *([f"--defaults-file={file}"] if file else []), f"--datadir={data}"]
    command += [f"--port={given.port}"] if given.port else []
    return MariadbInstallation(runner.pw_name, runner.pw_dir, tuple(command), client, file)


def series(version: str) -> tuple[int, ...]:
    """(10, 11) of `10.11.18-MariaDB`; () of what is no version."""
    found = re.match(r"(\d+)\.(\d+)\.", version)
    return tuple(map(int, found.groups())) if found else ()


def written_by(data: Path) -> str:
    """The version that has made the data, or has upgraded it last; "" where it doesn't say."""
    told = (each.read_text(errors="replace").strip("\0\n") for each in data.glob("m*_upgrade_info"))
    return max(told, key=series, default="")


def _first(names: Sequence[str], folders: Sequence[Path]) -> str:
    places = (folder / name for name in names for folder in folders)
    return next((str(each) for each in places if each.exists()), "")
