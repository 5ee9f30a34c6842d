"""The `mariadb` recovery kit: runs one MariaDB server whose data moves with the hierarchy.

Invariants, in addition to those in recovery_kits/databases/kit.py:
- PID files are not trusted. mysqld_safe is not used, because it restarts a server that was killed.
- The check query is sent only to a socket that this server owns, because another server may use the same
  path.
- The kit works with MySQL too, but never starts one product on the data of the other.
"""

import asyncio
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from agent.system.files import user_paths
from agent.system.text import shell_word
from recovery_kits.contract import (
    Check,
    CommandFailed,
    DataPath,
    Finding,
    TakeoverNeeds,
    Tools,
    VerifiesTakeover,
)
from recovery_kits.databases.connection_slots import MYSQL_QUERY
from recovery_kits.databases.kit import (
    MIN_PROGRESS,
    PROGRESS_INTERVAL_S,
    DatabaseKit,
    DatabaseParameters,
    MissingPrerequisiteError,
)
from recovery_kits.databases.listeners import has_socket, unix_listeners
from recovery_kits.databases.server import work_done
from recovery_kits.databases.takeover import identity
from recovery_kits.linux.processes import Process
from recovery_kits.mariadb import errors, takeover
from recovery_kits.mariadb.installation import (
    MARIADB,
    MariadbInstallation,
    Product,
    data_version,
    find_installation,
    persisted_settings,
    require_same_product,
    series,
)
from recovery_kits.mariadb.socket_files import file_identity, listener_pid, prepare_socket
from recovery_kits.mariadb.validation import UNSET, findings

CONNECT_TIMEOUT_S = 2  # How long the client waits for the server's greeting.
_SOCKET_SETTINGS = ("socket", "mysqlx-socket")
_SYSTEMD_PID = 1  # With socket activation, systemd creates the server's sockets.


class MariadbKit(DatabaseKit[MariadbInstallation], VerifiesTakeover):
    """Runs a MariaDB server on a data directory that moves between nodes."""

    kind = "mariadb"
    summary = "a MariaDB server whose data is on a protected filesystem"
    product: ClassVar[Product] = MARIADB
    program, names = MARIADB.name, MARIADB.servers
    shutdown_signal = signal.SIGTERM
    logs = Path("/var/log/mysql")  # Debian's log directory.
    default_log = Path("/var/log/mysql")
    stock_directories = (Path("/run/mysqld"), Path("/run/mariadb"))  # RHEL uses the second for MariaDB.

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._work_done, self._measured_at_s = 0, 0.0  # The server's work counter, and when it was last read.
        self._listener: Process | None = None  # The server process that listens on `_socket`.
        self._socket = ""  # The path may be relative to `data`.
        self._socket_file: tuple[int, int] | None = (
            None  # The identity of the file that leads to that socket.
        )

    async def data_paths(self) -> Sequence[DataPath]:
        """Return every path that holds data, or only `data` if this node cannot inspect the database."""
        try:
            installed = await asyncio.to_thread(self._find_installation)
        except MissingPrerequisiteError:
            return [DataPath(self.parameters.data, "the data directory")]
        return await takeover.data_paths(self.tools.run, self.parameters.data, installed)

    async def takeover_needs(self) -> TakeoverNeeds:
        """Return what the running server loads from this host, and the identity of its database."""
        if not await self.server.is_running():
            raise self.error("takeover-needs", f"{self.program} is not running on the owner")
        try:
            installed = await asyncio.to_thread(self._find_installation)
        except MissingPrerequisiteError as missing:
            raise self.error("takeover-needs", missing.problem) from missing
        needs = await takeover.takeover_needs(
            self.tools.run, self.parameters, installed, self.server.main_processes()
        )
        return replace(needs, directories=await self.needed_directories() or ())

    async def standby_identity(self) -> Mapping[str, str]:
        """Return the identity of the database that this node would start."""
        return await identity(self.parameters, None if self._is_unmounted() else takeover.database_id)

    def _find_installation(self) -> MariadbInstallation:
        return find_installation(self.parameters, self.product)

    def _unit_patterns(self) -> Sequence[str]:
        return "mariadb.service", "mariadb.socket", "mariadb@*.service", "mysql.service", "mysqld.service"

    async def _prepare_start(self, installed: MariadbInstallation) -> None:
        data, settings = self.parameters.data, await installed.settings(self.tools.run)
        await asyncio.to_thread(require_same_product, data, settings)
        files = _find_runtime_files(data, settings)
        await self._make_directories(installed, _find_directories(files))
        for name in files.keys() & _SOCKET_SETTINGS:
            await asyncio.to_thread(prepare_socket, files[name], installed.user)
        self._socket = settings.get("socket", "")
        error_log = await installed.error_log(self.tools.run)
        self._own_log = data / error_log if error_log else self.server.log

    async def _list_directories(self, installed: MariadbInstallation) -> Mapping[Path, str]:
        settings = await installed.settings(self.tools.run)
        return _find_directories(_find_runtime_files(self.parameters.data, settings))

    async def _start(self, installed: MariadbInstallation) -> None:
        await self.server.start(
            self.tools.start,
            installed.user,
            installed.command,
            installed.environment,
            own_log=None if self._own_log == self.server.log else self._own_log,
        )

    async def _run_query(self, installed: MariadbInstallation) -> Check | None:
        if self._listener not in self.server.last_scan:
            await self._find_socket(installed)
        if self._listener is None:
            return None
        path = self.parameters.data / self._socket
        try:
            is_reachable = await asyncio.to_thread(
                user_paths.call_as, installed.user, self._leads_to_server, path
            )
        except BlockingIOError:
            return None
        if not is_reachable:
            if not await asyncio.to_thread(has_socket, self._listener, self._socket):
                return None  # The server is shutting down.
            return Check.failed(f"{self.program} is running, but its socket {path} was deleted or replaced")
        connection = [
            f"--socket={path}",
            f"--user={installed.user}",
            f"--connect-timeout={CONNECT_TIMEOUT_S}",
        ]
        # Only MariaDB's client uses TLS on a Unix socket, and MySQL's rejects this option.
        connection += ["--skip-ssl"] if Path(installed.client).name == "mariadb" else []
        client = (installed.client, "--no-defaults", *connection, "--batch", "--execute")
        try:
            self._slots.record_output(await self._query_with_slots(installed, client))
        except CommandFailed as error:
            if errors.is_out_of_slots(error.output):
                self._slots.record_full()
            return errors.classify(self.program, installed.user, error.output.strip() or str(error))
        return Check.ok()

    async def _query_with_slots(self, installed: MariadbInstallation, client: Sequence[str]) -> str:
        """Run the query of the slots and then the check query, or that alone if the first fails."""
        try:
            return await self._run_client(installed, *client, f"{MYSQL_QUERY}\n{self.parameters.query}")
        except CommandFailed as error:
            if not errors.is_in_first_line(error.output):
                raise
        return await self._run_client(installed, *client, self.parameters.query)

    async def _find_socket(self, installed: MariadbInstallation) -> None:
        """Find the socket of the running server, whose configuration may have been edited since its start."""
        self._listener = self._socket_file = None
        for process in self.server.last_scan:
            paths = await asyncio.to_thread(unix_listeners, process)
            if paths and self._socket not in paths:
                settings = await installed.settings(self.tools.run)
                # MySQL has a second socket, for the X Protocol, which it may open first.
                others = (
                    path
                    for path in paths
                    if not path.endswith(("mysqlx.sock", settings.get("mysqlx-socket", UNSET)))
                )
                configured = settings.get("socket", "")
                self._socket = configured if configured in paths else next(others, configured)
            if self._socket in paths:
                self._listener = process
                return

    def _leads_to_server(self, path: Path) -> bool:
        """Return whether the file at `path` is this server's socket. May raise OSError.

        The result is cached for each file, because the server logs every connection that does not log in.
        """
        identity = file_identity(path)
        if identity is None or identity != self._socket_file:
            if listener_pid(path) not in {_SYSTEMD_PID, *(process.pid for process in self.server.last_scan)}:
                return False
            self._socket_file = identity
        return True

    async def _recovery_progress(self) -> str:
        """Return the server's last log line if the server has done work since the last measurement.

        Return "" if it has not, or if the last measurement was less than a second ago.
        """
        if time.monotonic() - self._measured_at_s < PROGRESS_INTERVAL_S:
            return ""
        self._measured_at_s = time.monotonic()
        before, self._work_done = self._work_done, work_done(self.server.last_scan, unit_ms=1)
        if self._work_done - before < MIN_PROGRESS:
            return ""
        if self._unit:  # The server logs to the journal.
            return f"the server is busy; for details, run `journalctl -u {shell_word(self._unit.name)}`"
        return await self.server.log_tail(max_lines=1)

    async def _config_findings(self, installed: MariadbInstallation) -> list[Finding]:
        persisted = await asyncio.to_thread(
            user_paths.call_as, installed.user, persisted_settings, self.parameters.data
        )
        settings = {**await installed.settings(self.tools.run), **persisted}
        await asyncio.to_thread(require_same_product, self.parameters.data, settings)
        unsafe = await asyncio.to_thread(lambda: list(findings(self.parameters.data, settings)))
        version_of_data = await asyncio.to_thread(
            user_paths.call_as, installed.user, data_version, self.parameters.data
        )
        return [*unsafe, *_version_findings(version_of_data, settings.get("version", ""))]


def _find_runtime_files(data: Path, settings: Mapping[str, str]) -> dict[str, Path]:
    """Return the paths of the server's sockets and PID file by setting. They are usually on a tmpfs."""
    names = (*_SOCKET_SETTINGS, "pid-file")
    return {name: data / settings[name] for name in names if settings.get(name, UNSET) != UNSET}


def _find_directories(files: Mapping[str, Path]) -> dict[Path, str]:
    """Return the directory of each runtime file, with the first setting that needs it."""
    return {path.parent: name for name, path in reversed(list(files.items()))}


def _version_findings(version_of_data: str, version_of_server: str) -> list[Finding]:
    """Report a mismatch between the release series of the data and that of this node's server.

    Older data produces only a note, because a server can read the data of earlier series but not of later
    ones.
    """
    data, server = series(version_of_data), series(version_of_server)
    if not data or not server or data == server:
        return []
    problem = (
        f"the data was written by version {version_of_data}, but this "
        f"node's server is version {version_of_server}"
    )
    if data > server:
        return [Finding(problem, "install the MariaDB version that wrote the data")]
    return [Finding(problem, "install the newer version on every node, then run mariadb-upgrade", note=True)]
