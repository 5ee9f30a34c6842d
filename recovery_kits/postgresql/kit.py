"""The `postgresql` recovery kit: runs one PostgreSQL server whose data moves with the hierarchy.

Invariants, in addition to those in recovery_kits/databases/kit.py:
- Before a start, postmaster.pid is deleted, but only once no process of this server is left. The file moves
  with the data, so its PID refers to the host on which it was written.
- A stale lock file of the server's socket is deleted at the same time.
- A shutdown does not wait for clients or replication streams, whose virtual IP address may already be gone.
  A replica receives the remaining WAL after the next start.
"""

import asyncio
import re
import signal
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from agent.system.files import user_paths
from recovery_kits.contract import (
    Check,
    CommandFailed,
    DataPath,
    Finding,
    TakeoverNeeds,
    Tools,
    VerifiesTakeover,
)
from recovery_kits.databases.connection_slots import POSTGRESQL_QUERY
from recovery_kits.databases.kit import DatabaseKit, DatabaseParameters, MissingPrerequisiteError
from recovery_kits.databases.listeners import Address
from recovery_kits.databases.server import summarize_output, work_done
from recovery_kits.databases.takeover import identity
from recovery_kits.linux.processes import PYTHON_FLAGS, Process
from recovery_kits.linux.users import as_user
from recovery_kits.postgresql import errors, login, takeover
from recovery_kits.postgresql.addresses import AddressChecker
from recovery_kits.postgresql.installation import PostgresqlInstallation, find_installation, unit_patterns
from recovery_kits.postgresql.validation import findings
from recovery_kits.sdk.output import read_output

IMMEDIATE_SHUTDOWN_TIMEOUT_S = 5.0  # The timeout for an immediate shutdown, which skips the checkpoint.
LOCK_WRITE_GRACE_S = 1.0  # How long another server may take to fill a socket lock file that it just created.
TITLE = "postgres: "
_MAX_LOCK_BYTES = 16_384  # A lock file, such as postmaster.pid, holds two paths and a few numbers.
_CLIENT_TITLE = re.compile(r" (\[local\]|\S+\(\d+\))( |$)")  # The client's address in a session's title.
_LOGGER_TITLE = re.compile(r": logger *$")
_CONNECTION_FAILED = 2  # The exit status of psql if it cannot connect or loses the connection.
# The versions that need `stats_temp_directory`, which Debian places under /run. If the directory is missing,
# the server starts but collects no statistics, so autovacuum does nothing.
_VERSIONS_WITH_STATS_DIR = ("12", "13", "14")
_STATS_SETTING = "stats_temp_directory"
_SOCKET_SETTING = "unix_socket_directories"


@dataclass(frozen=True)
class PostmasterInfo:
    """The connection details and status that a running PostgreSQL server has written to postmaster.pid."""

    port: str
    host: str  # The socket directory, or a listen address if the server has no Unix socket.
    status: str  # "starting" | "stopping" | "ready" | "standby"


class PostgresqlKit(DatabaseKit[PostgresqlInstallation], VerifiesTakeover):
    """Runs a PostgreSQL server on a data directory that moves between nodes."""

    kind = "postgresql"
    summary = "a PostgreSQL server whose data is on a protected filesystem"
    program, title = "PostgreSQL", TITLE
    names = ("postgres", "postmaster")  # Up to version 15, the RPMs' units start it as postmaster.
    shutdown_signal = signal.SIGINT  # PostgreSQL calls this a fast shutdown.
    logs = Path("/var/log/postgresql")  # Debian's log directory, whose files Debian also rotates.
    default_log = Path("log")
    stock_directories = (Path("/run/postgresql"),)

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._addresses = AddressChecker()
        self._work_done = 0  # The work counter of the crash recovery processes at the last measurement.

    async def data_paths(self) -> Sequence[DataPath]:
        """Return every path that holds data, or only `data` if this node cannot inspect the database."""
        try:
            installed = await asyncio.to_thread(self._find_installation)
        except MissingPrerequisiteError:
            return [DataPath(self.parameters.data, "the data directory")]
        return await takeover.data_paths(self.tools.run, self.parameters.data, installed)

    async def takeover_needs(self) -> TakeoverNeeds:
        """Return what the running server loads from this host, and the identity of its database."""
        not_running = self.error("takeover-needs", "PostgreSQL is not running on the owner")
        if not await self.server.processes():
            raise not_running
        try:
            installed = await asyncio.to_thread(self._find_installation)
        except MissingPrerequisiteError as missing:
            raise self.error("takeover-needs", missing.problem) from missing
        postmaster = await asyncio.to_thread(
            _read_pid_file, self.parameters.data, installed.user, self.server.last_scan
        )
        if postmaster is None:
            raise not_running
        connection = ("-h", postmaster.host, "-p", postmaster.port)
        needs = await takeover.takeover_needs(
            self.tools.run,
            self.parameters,
            installed,
            connection=connection,
            main=self.server.main_processes(),
        )
        return replace(needs, directories=await self.needed_directories() or ())

    async def standby_identity(self) -> Mapping[str, str]:
        """Return the identity of the database that this node would start."""
        return await identity(self.parameters, None if self._is_unmounted() else takeover.system_identifier)

    def _find_installation(self) -> PostgresqlInstallation:
        parameters = self.parameters
        return find_installation(parameters.data, parameters.programs, parameters.config, parameters.user)

    def _unit_patterns(self) -> Sequence[str]:
        return unit_patterns()

    async def _prepare_start(self, installed: PostgresqlInstallation) -> None:
        await self._kill("restore")  # Children of a killed postmaster may still be using the data.
        data = self.parameters.data
        if await asyncio.to_thread((data / "standby.signal").exists):
            raise self.error(
                "restore",
                "cannot start PostgreSQL: it is configured as a streaming standby "
                "of another server. Delete standby.signal in "
                "its data directory.",
            )
        pid_file = data / "postmaster.pid"
        await asyncio.to_thread(user_paths.call_as, installed.user, pid_file.unlink, missing_ok=True)
        directories = await self._list_directories(installed)
        await self._make_directories(installed, directories)
        for directory, setting in directories.items():
            if setting == _SOCKET_SETTING:
                await asyncio.to_thread(
                    user_paths.call_as, installed.user, _delete_stale_locks, directory, data
                )
        self._own_log = data / await self._read_setting(installed, "log_directory")
        self._addresses.note_start()

    async def _read_setting(self, installed: PostgresqlInstallation, name: str) -> str:
        command = (*await asyncio.to_thread(as_user, installed.user), *self._command(installed), "-C", name)
        return (await read_output(self.tools.run, *command, env=installed.environment)).strip()

    async def _list_directories(self, installed: PostgresqlInstallation) -> Mapping[Path, str]:
        names = (name.strip() for name in (await self._read_setting(installed, _SOCKET_SETTING)).split(","))
        directories = {Path(name): _SOCKET_SETTING for name in names if name.startswith("/")}
        if installed.version in _VERSIONS_WITH_STATS_DIR:
            statistics = await self._read_setting(installed, _STATS_SETTING)
            directories.setdefault(self.parameters.data / statistics, _STATS_SETTING)
        return directories

    async def _start(self, installed: PostgresqlInstallation) -> None:
        command = self._command(installed)
        await self.server.start(self.tools.start, installed.user, command, installed.environment)

    def _command(self, installed: PostgresqlInstallation) -> list[str]:
        data = self.parameters.data
        command = [str(installed.programs / "postgres"), "-D", str(data)]
        command += ["-c", f"config_file={installed.config}", "-c", f"data_directory={data}"]
        return command + (["-p", str(self.parameters.port)] if self.parameters.port else [])

    def _shutdown_workers(self) -> list[Process]:
        """Return the background processes. The others do work whenever a client tries to connect."""
        return [
            process
            for process in self.server.last_scan
            if (title := _title(process)) and not _serves_client(process) and not _LOGGER_TITLE.search(title)
        ]

    async def _disconnect_clients(self) -> None:
        """Terminate the remaining sessions and WAL senders, which a fast shutdown would wait for.

        A process that is blocked while sending its last message needs the signal twice.
        """
        await self.server.send_signal(signal.SIGTERM, _serves_client)

    async def _abort(self) -> None:
        """Request an immediate shutdown, which unlike SIGKILL releases the shared memory."""
        await self.server.send_signal(signal.SIGQUIT)
        await self.server.wait_for_exit(
            min(IMMEDIATE_SHUTDOWN_TIMEOUT_S, self.tools.limits.remove_ms / 8_000)
        )

    async def _run_query(self, installed: PostgresqlInstallation) -> Check | None:
        # Only the last query determines the exit status of psql.
        result = await self._psql(installed, POSTGRESQL_QUERY, self.parameters.query)
        if not isinstance(result, str):
            return result
        self._slots.record_output(result)
        return Check.ok()

    async def _check_addresses(
        self, installed: PostgresqlInstallation, bound: Collection[Address]
    ) -> Check | None:
        """Check the running server's `listen_addresses`, because its file may have been edited since."""
        result = await self._psql(
            installed, "SELECT current_setting('port'), current_setting('listen_addresses')"
        )
        if not isinstance(result, str):
            return result
        port, _, setting = result.strip().partition("|")
        nodes = [address for addresses in self.tools.site.nodes.values() for address in addresses]
        return await asyncio.to_thread(self._addresses.check, setting, int(port), bound, nodes)

    async def _psql(self, installed: PostgresqlInstallation, *queries: str) -> str | Check | None:
        """Return the output of `queries`, or the health that a failure implies (see `errors.classify`)."""
        postmaster = await asyncio.to_thread(
            _read_pid_file, self.parameters.data, installed.user, self.server.last_scan
        )
        if postmaster is None or postmaster.status not in {"ready", "standby"}:
            return None
        connection = ("-h", postmaster.host, "-p", postmaster.port, "-U", installed.user, "-d", "postgres")
        commands = (argument for query in queries for argument in ("-c", query))
        psql = (str(installed.programs / "psql"), *connection, "-v", "VERBOSITY=verbose", "-XwAtq", *commands)
        try:
            return await self._run_client(installed, *psql)
        except CommandFailed as error:
            message = summarize_output(errors.without_query_details(error.output))
            if error.code == _CONNECTION_FAILED:
                program = (sys.executable, *PYTHON_FLAGS, login.PROGRAM)
                sqlstate = await read_output(
                    self.tools.run, *program, postmaster.host, postmaster.port, installed.user
                )
            elif not (sqlstate := errors.query_sqlstate(error.output)):
                return Check.unknown(
                    f"PostgreSQL is running, but psql exited with code {error.code}", output=message
                )
            if sqlstate == errors.TOO_MANY_CONNECTIONS:
                self._slots.record_full()
            return errors.classify(sqlstate, message)

    async def _recovery_progress(self) -> str:
        """Return the title of PostgreSQL's recovery process if it has done work since the last call, or "".

        An example is `startup recovering 00000001000000000000000A`.
        """
        recovering = [process for process in self.server.last_scan if _is_recovery_process(process)]
        before, self._work_done = self._work_done, work_done(recovering, unit_ms=10)
        if self._work_done <= before:
            return ""
        return recovering[0].argv[0].removeprefix(TITLE).strip()

    async def _config_findings(self, installed: PostgresqlInstallation) -> list[Finding]:
        return await findings(self.tools.run, self.parameters.data, installed, is_guarded=bool(self._unit))


def _delete_stale_locks(socket_dir: Path, data: Path) -> None:
    """Delete the lock files that a killed server on `data` left in a socket directory.

    A lock file that stays empty is also deleted. It comes from a server that was killed while creating the
    file, and it would prevent any server from starting.
    """
    for lock in socket_dir.glob(".s.PGSQL.*.lock"):
        # The lock belongs to another server, which has exited or runs as another user.
        with suppress(FileNotFoundError, PermissionError):
            if not lock.stat().st_size:
                time.sleep(LOCK_WRITE_GRACE_S)
            if not (lines := user_paths.read_text(lock, _MAX_LOCK_BYTES).splitlines()) or lines[1:2] == [
                str(data)
            ]:
                lock.unlink()


def _is_recovery_process(process: Process) -> bool:
    """Return whether a PostgreSQL process is performing crash recovery.

    Other processes must not count as progress, because the server forks one for each client that it rejects.
    """
    # "performing" is in the title of the checkpointer during the end-of-recovery checkpoint.
    return "startup" in _title(process) or "performing" in _title(process)


def _serves_client(process: Process) -> bool:
    """Return whether a PostgreSQL process is a client's session or a WAL sender."""
    return _CLIENT_TITLE.search(_title(process)) is not None


def _title(process: Process) -> str:
    """Return the title of one of the postmaster's children, or "" for any other process."""
    return process.argv[0] if process.argv and process.argv[0].startswith(TITLE) else ""


def _read_pid_file(data: Path, user: str, server_processes: Collection[Process]) -> PostmasterInfo | None:
    """Parse postmaster.pid.

    Return None if it is missing or incomplete, or names none of `server_processes`.
    """
    try:
        with user_paths.acting_as(user):
            lines = user_paths.read_text(data / "postmaster.pid", _MAX_LOCK_BYTES).splitlines()
        if len(lines) < 8 or int(lines[0]) not in [process.pid for process in server_processes]:
            return None
    except OSError, ValueError:
        return None
    address = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1"}.get(lines[5].strip(), lines[5].strip())  # noqa: S104
    return PostmasterInfo(port=lines[3].strip(), host=lines[4].strip() or address, status=lines[7].strip())
