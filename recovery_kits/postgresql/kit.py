"""One PostgreSQL server on protected data; what it keeps besides this: recovery_kits/databases/kit.py.

Invariant: postmaster.pid is removed before a start, once none of the data's own processes is left: it comes
along with the data, and names a process of the machine that it was written on. So is the socket's lock.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.contract import Finding, Tools
from recovery_kits.databases.kit import DatabaseKit, DatabaseParameters
from recovery_kits.databases.server import as_user, make_folder, work_done
from recovery_kits.linux.processes import Process
from recovery_kits.postgresql.installation import PostgresqlInstallation, find, units
from recovery_kits.postgresql.validation import findings

IMMEDIATE_S = 5.0  # for a server to end without a checkpoint
LOCKING_S = 1.0  # for a server that has just made its socket's lock to write into it
TITLE = "postgres: "
# Debian has it below /run. Without it a server starts all the same, counts nothing, and so vacuums nothing.
_WITH_STATISTICS_FOLDER = ("12", "13", "14")


@dataclass(frozen=True)
class Running:
    """A server, as its own postmaster.pid says that it is."""

    port: str
    host: str  # the folder of its socket; an address where it has none
    status: str  # "starting" | "stopping" | "ready" | "standby"


class PostgresqlKit(DatabaseKit[PostgresqlInstallation]):
    """A server such as Debian's postgresql@15-main, on data that moves."""

    kind = "postgresql"
    summary = "a PostgreSQL server on protected data"
    program, title = "PostgreSQL", TITLE
    names = ("postgres", "postmaster")  # up to 15 the units of RPMs start it by the latter
    logs = Path("/var/log/postgresql")  # Debian's, which it also rotates

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._done = 0  # what the recovering processes had done when it was looked at last

    def _find(self) -> PostgresqlInstallation:
        given = self.parameters
        return find(given.data, given.programs, given.config, given.user)

    def _units(self) -> Sequence[str]:
        return units()

    async def _start(self, installed: PostgresqlInstallation) -> None:
        await self._kill("restore")  # those whose parent was killed still use the data
        data = self.parameters.data
        if await asyncio.to_thread((data / "standby.signal").exists):
            raise self.error("restore", "it follows another server: delete standby.signal in its data")
        await asyncio.to_thread((data / "postmaster.pid").unlink, missing_ok=True)
        command = [str(installed.programs / "postgres"), "-D", str(data)]
        command += ["-c", f"config_file={installed.config}", "-c", f"data_directory={data}"]
        command += ["-p", str(self.parameters.port)] if self.parameters.port else []
        ask = (*as_user(installed.user), *command, "-C")
        folders = await self.tools.run(*ask, "unix_socket_directories", env=installed.environment)
        for folder in folders.split(","):
            if folder.strip().startswith("/"):
                await asyncio.to_thread(_make_ready, Path(folder.strip()), data, installed.user)
        if installed.version in _WITH_STATISTICS_FOLDER:
            folder = await self.tools.run(*ask, "stats_temp_directory", env=installed.environment)
            await asyncio.to_thread(make_folder, data / folder.strip(), installed.user)
        await self.server.start(self.tools.start, installed.user, command, installed.environment)

    async def _ways_to_stop(self) -> Sequence[tuple[signal.Signals, float]]:
        """Cleanly, then without a checkpoint."""
        immediate_s = min(IMMEDIATE_S, self.tools.limits.remove_ms / 4_000)
        return (signal.SIGINT, self._clean_stop_s()), (signal.SIGQUIT, immediate_s)

    async def _refusal(self, installed: PostgresqlInstallation, query: str) -> str | None:
        running = await asyncio.to_thread(_told, self.parameters.data, self.server.seen)
        if running is None or running.status not in {"ready", "standby"}:
            return None
        where = ("-h", running.host, "-p", running.port)
        who = ("-U", installed.user, "-d", "postgres")
        why = await self._ask(installed, str(installed.programs / "psql"), *where, *who, "-XwAtqc", query)
        # It may have no more connections, or know no such user; or else it takes none at all.
        if why and await self._ask(installed, str(installed.programs / "pg_isready"), "-q", *where):
            return None
        return why

    async def _progress(self) -> str:
        """Such as `startup recovering 00000001000000000000000A`: its process tells that itself."""
        found = [each for each in self.server.seen if _recovers(each)]
        before, self._done = self._done, work_done(found, unit_ms=10)
        if self._done <= before:
            return ""
        return found[0].argv[0].removeprefix(TITLE).strip()

    async def _findings(self, installed: PostgresqlInstallation) -> list[Finding]:
        return await findings(self.tools.run, self.parameters.data, installed)


def _make_ready(sockets: Path, data: Path, user: str) -> None:
    """Make the folder of its socket, and take away the lock of a server on this data that was killed.

    One that was killed while it made the lock has left it empty, and no server starts beside that.
    """
    make_folder(sockets, user)
    for lock in sockets.glob(".s.PGSQL.*.lock"):
        with suppress(FileNotFoundError):  # another server's, which has ended meanwhile
            if not lock.stat().st_size:
                time.sleep(LOCKING_S)
            if not (lines := lock.read_text().splitlines()) or lines[1:2] == [str(data)]:
                lock.unlink()


def _recovers(process: Process) -> bool:
    """One that brings the data up to date; others begin and end for each client that is sent away."""
    title = process.argv[0] if process.argv else ""
    return title.startswith(TITLE) and ("startup" in title or "performing" in title)  # a checkpoint at last


def _told(data: Path, found: Collection[Process]) -> Running | None:
    """What postmaster.pid says, if one of these has written it."""
    try:
        lines = (data / "postmaster.pid").read_text().splitlines()
        if len(lines) < 8 or int(lines[0]) not in [each.pid for each in found]:
            return None
    except (OSError, ValueError):
        return None
    address = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1"}.get(lines[5].strip(), lines[5].strip())  # noqa: S104
    return Running(port=lines[3].strip(), host=lines[4].strip() or address, status=lines[7].strip())
