"""The `mariadb` recovery kit: runs one MariaDB server whose data moves with the hierarchy.

Invariants, in addition to those in recovery_kits/databases/kit.py:
- PID files are not trusted. mysqld_safe is not used, because it restarts a server that was killed.
- The check query is sent only to a socket that this server owns, because another server may use the same
  path.
- A server that must be removed during crash recovery is killed, because it would handle SIGTERM only
  afterwards.
"""

from __future__ import annotations

import asyncio
import re
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.databases.kit import DatabaseKit, DatabaseParameters, MissingPrerequisiteError
from recovery_kits.databases.server import has_socket, make_directory, work_done
from recovery_kits.linux.processes import Process
from recovery_kits.mariadb.installation import MariadbInstallation, data_version, find_installation, series
from recovery_kits.mariadb.validation import findings

PROGRESS_INTERVAL_S = 1.0  # The minimum interval between measurements of crash recovery progress.
MIN_PROGRESS = 4  # The CPU milliseconds plus I/O bytes that count as progress. An idle server does less.
CONNECT_TIMEOUT_S = 2  # How long the client waits for the server's greeting.
# Error codes from the server. Codes in the 2000s and 5000s come from the client and mean no response.
_SERVER_ERROR = re.compile(r"ERROR [134]\d{3}\b")


class MariadbKit(DatabaseKit[MariadbInstallation]):
    """Runs a MariaDB server on a data directory that moves between nodes, in place of mariadb.service."""

    kind = "mariadb"
    summary = "a MariaDB server whose data is on a protected filesystem"
    program, names = "MariaDB", ("mariadbd", "mysqld")
    logs = Path("/var/log/mysql")  # Debian's log directory.

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._work_done, self._measured_at_s = 0, 0.0  # The server's work counter, and when it was last read.
        self._socket = ""
        self._listener: Process | None = None  # The server process that was found to own the socket.

    def _find_installation(self) -> MariadbInstallation:
        return find_installation(self.parameters)

    def _unit_patterns(self) -> Sequence[str]:
        return "mariadb.service", "mariadb.socket", "mariadb@*.service", "mysql.service", "mysqld.service"

    async def _start(self, installed: MariadbInstallation) -> None:
        socket_dir = (self.parameters.data / await self._socket_path(installed)).parent
        await asyncio.to_thread(make_directory, socket_dir, installed.user)
        await self.server.start(self.tools.start, installed.user, installed.command, installed.environment)

    async def _stop_signals(self) -> Sequence[tuple[signal.Signals, float]]:
        """Return SIGTERM for a clean shutdown, or no signals if the server is not accepting connections.

        A server that is in crash recovery or hung is therefore killed immediately.
        """
        try:
            async with asyncio.timeout(2 * CONNECT_TIMEOUT_S):
                query_error = await self._run_query(
                    await asyncio.to_thread(self._find_installation), "SELECT 1"
                )
        except (MissingPrerequisiteError, CommandFailed, OSError):  # This includes TimeoutError.
            query_error = ""  # The server's state is unknown, so try a clean shutdown.
        return () if query_error is None else ((signal.SIGTERM, self._shutdown_timeout_s()),)

    async def _run_query(self, installed: MariadbInstallation, query: str) -> str | None:
        socket = await self._socket_path(installed)
        if not await self._owns_socket(socket):
            return None
        connection = (f"--socket={self.parameters.data / socket}", f"--user={installed.user}")
        options = ("--skip-ssl", f"--connect-timeout={CONNECT_TIMEOUT_S}", "--batch", "--execute", query)
        error = await self._run_client(installed, installed.client, "--no-defaults", *connection, *options)
        return error if not error or _SERVER_ERROR.search(error) else None

    async def _owns_socket(self, socket: str) -> bool:
        """Return whether a process of this server owns the Unix socket. The result is cached per process."""
        server_processes = self.server.last_scan
        if self._listener not in server_processes:
            owners = (process for process in server_processes if has_socket(process, socket))
            self._listener = await asyncio.to_thread(next, owners, None)
        return self._listener is not None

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
        return (await self.server.log_tail()).rpartition("; ")[2]

    async def _config_findings(self, installed: MariadbInstallation) -> list[Finding]:
        settings = await installed.settings(self.tools.run)
        unsafe = await asyncio.to_thread(lambda: list(findings(self.parameters.data, settings)))
        version_of_data = await asyncio.to_thread(data_version, self.parameters.data)
        return [*unsafe, *_version_findings(version_of_data, settings.get("version", ""))]

    async def _socket_path(self, installed: MariadbInstallation) -> str:
        """Return the server's socket path, which may be relative to `data`.

        It is cached because the lookup is slow.
        """
        if not self._socket:
            self._socket = (await installed.settings(self.tools.run)).get("socket", "")
        return self._socket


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
