"""One MariaDB server on protected data; what it keeps besides this: recovery_kits/databases/kit.py.

Invariants:
- no pid file is believed, and mysqld_safe isn't used: it starts a server again that was killed;
- an answer counts only from the server of this data: another one may have the same socket;
- a server that is to be removed while it recovers is killed: it would heed SIGTERM only at the end.
"""

from __future__ import annotations

import asyncio
import re
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.databases.kit import DatabaseKit, DatabaseParameters, Missing
from recovery_kits.databases.server import has_socket, make_folder, work_done
from recovery_kits.linux.processes import Process
from recovery_kits.mariadb.installation import MariadbInstallation, find, series, written_by
from recovery_kits.mariadb.validation import findings

LOOK_S = 1.0  # between two looks at what a recovery has done …
LEAST_DONE = 4  # … by which it counts as going on: milliseconds, or bytes. An idle server does less
ANSWER_S = 2  # for the first word to a connection
_BY_SERVER = re.compile(r"ERROR [134]\d{3}\b")  # the 2000s and 5000s are the client's own: nobody answered


class MariadbKit(DatabaseKit[MariadbInstallation]):
    """A server such as Debian's mariadb.service, on data that moves."""

    kind = "mariadb"
    summary = "a MariaDB server on protected data"
    program, names = "MariaDB", ("mariadbd", "mysqld")
    logs = Path("/var/log/mysql")  # Debian's

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._done, self._looked_s = 0, 0.0  # what the server had done by then
        self._socket = ""
        self._listener: Process | None = None  # who was found to have it

    def _find(self) -> MariadbInstallation:
        return find(self.parameters)

    def _units(self) -> Sequence[str]:
        return "mariadb.service", "mariadb.socket", "mariadb@*.service", "mysql.service", "mysqld.service"

    async def _start(self, installed: MariadbInstallation) -> None:
        sockets = (self.parameters.data / await self._socket_of(installed)).parent
        await asyncio.to_thread(make_folder, sockets, installed.user)
        await self.server.start(self.tools.start, installed.user, installed.command, installed.environment)

    async def _ways_to_stop(self) -> Sequence[tuple[signal.Signals, float]]:
        """Cleanly, if it answers connections at all; one that recovers, or hangs, doesn't."""
        try:
            async with asyncio.timeout(2 * ANSWER_S):
                refusal = await self._refusal(await asyncio.to_thread(self._find), "SELECT 1")
        except (Missing, CommandFailed, OSError):  # a timeout, too
            refusal = ""  # nobody can tell
        return () if refusal is None else ((signal.SIGTERM, self._clean_stop_s()),)

    async def _refusal(self, installed: MariadbInstallation, query: str) -> str | None:
        socket = await self._socket_of(installed)
        if not await self._listens(socket):
            return None
        where = (f"--socket={self.parameters.data / socket}", f"--user={installed.user}")
        how = ("--skip-ssl", f"--connect-timeout={ANSWER_S}", "--batch", "--execute", query)
        why = await self._ask(installed, installed.client, "--no-defaults", *where, *how)
        return why if not why or _BY_SERVER.search(why) else None

    async def _listens(self, socket: str) -> bool:
        """Whether the socket is this server's own; looked up once for each of its lives."""
        seen = self.server.seen
        if self._listener not in seen:
            own = (each for each in seen if has_socket(each, socket))
            self._listener = await asyncio.to_thread(next, own, None)
        return self._listener is not None

    async def _progress(self) -> str:
        """The last line of its log, if it has worked since the last look, at least a second ago."""
        if time.monotonic() - self._looked_s < LOOK_S:
            return ""
        self._looked_s = time.monotonic()
        before, self._done = self._done, work_done(self.server.seen, unit_ms=1)
        if self._done - before < LEAST_DONE:
            return ""
        return (await self.server.last_words()).rpartition("; ")[2]

    async def _findings(self, installed: MariadbInstallation) -> list[Finding]:
        settings = await installed.settings(self.tools.run)
        unsafe = await asyncio.to_thread(lambda: list(findings(self.parameters.data, settings)))
        theirs = await asyncio.to_thread(written_by, self.parameters.data)
        return [*unsafe, *_other_version(theirs, settings.get("version", ""))]

    async def _socket_of(self, installed: MariadbInstallation) -> str:
        """Where it listens, seen from its data; asked once, as it takes a while."""
        if not self._socket:
            self._socket = (await installed.settings(self.tools.run)).get("socket", "")
        return self._socket


def _other_version(of_data: str, of_server: str) -> list[Finding]:
    """A server takes the data of earlier series, and not of later ones."""
    data, server = series(of_data), series(of_server)
    if not data or not server or data == server:
        return []
    problem = f"the data is of {of_data}, and this node's server is {of_server}"
    if data > server:
        return [Finding(problem, "install the data's version")]
    return [Finding(problem, "install that on every node, then run mariadb-upgrade", note=True)]
