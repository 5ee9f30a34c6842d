"""Private database servers for tests. They run unprivileged and listen on Unix sockets in their own
folders.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import signal
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

from agent.core.model import Limits
from agent.process.runner import Runner
from recovery_kits.contract import Check, Tools
from recovery_kits.databases.kit import DatabaseKit
from recovery_kits.databases.server import as_user
from recovery_kits.mariadb import MariadbKit
from recovery_kits.postgresql import PostgresqlKit
from recovery_kits.testing import NoAws
from tests.support.waiting import wait_until


def user(name: str) -> str:
    """Return the user that runs a test server: `name` if the tests run as root, otherwise the current
    user.
    """
    return name if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name


class Database(ABC):
    """A database server's data directory, with helpers to run the kit, query the server and crash it."""

    kit_type: ClassVar[type[DatabaseKit[Any]]]
    user: ClassVar[str]
    config: ClassVar[str]  # The name of the configuration file in the data directory.
    settings: ClassVar[str]
    invalid_setting: ClassVar[tuple[str, str]]  # An invalid setting, and the server's error message for it.
    sleep: ClassVar[str]  # A query that takes minutes.
    clients: ClassVar[int]  # One more client than the server accepts.
    make_table: ClassVar[str]  # SQL that creates the table d.t.
    fill_table: ClassVar[str]  # SQL that adds 400,000 rows to d.t.

    def __init__(self, folder: Path, run: Runner) -> None:
        self.folder, self.data, self.run = folder, folder / "data", run
        self.progress, self.lines = list[str](), list[str]()
        self.on_progress: Callable[[str], None] = self.progress.append
        self.configure(self.settings.format(folder=folder))

    @classmethod
    @abstractmethod
    def install(cls, data: Path) -> Sequence[str]:
        """Return the command that initializes a new data directory."""

    @abstractmethod
    def recovery_pid(self) -> int:
        """Return the PID of the process that replays the log, or 0 if there is none."""

    @abstractmethod
    def client_command(self, text: str) -> Sequence[str]:
        """Return the client command that runs the SQL `text`."""

    def configure(self, text: str) -> None:
        """Append `text` to the server's configuration file."""
        with (self.data / self.config).open("a") as config:
            config.write(f"\n{text}\n")

    def kit(self, limits: Limits | None = None, **parameters: object) -> DatabaseKit[Any]:
        """Create a new kit, as after an agent restart."""
        tools = Tools(
            tag="db",
            node="db-01",
            run=self.run,
            aws=NoAws(),  # type: ignore[arg-type]
            limits=limits or Limits(),
            log=self.lines.append,
            progress=self.on_progress,
        )
        return self.kit_type(self.kit_type.Parameters(data=self.data, **parameters), tools)

    def restore(self) -> None:
        asyncio.run(self.kit().restore())

    def remove(self) -> None:
        asyncio.run(self.kit().remove())

    def check(self) -> Check:
        """Run the kit's quick check and return the result."""
        return asyncio.run(self.kit().quick_check())

    def processes(self) -> list[int]:
        """Return the PIDs of the server's processes."""
        return [process.pid for process in asyncio.run(self.kit().server.processes())]

    def query(self, text: str) -> str:
        """Run the SQL `text` and return the client's output."""
        return self.client(text).communicate(timeout=120)[0].strip()

    def client(self, text: str) -> subprocess.Popen[str]:
        """Start a client process that runs the SQL `text`, without waiting for it."""
        command = [*as_user(self.user), *self.client_command(text)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd="/")

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to all of the server's processes."""
        for pid in self.processes():
            with suppress(ProcessLookupError):  # The process exited together with an earlier one.
                os.kill(pid, number)

    def crash(self) -> None:
        """Kill all of the server's processes. Unlike in a power loss, unsynced writes survive."""
        self.send_signal(signal.SIGKILL)
        wait_until(lambda: not self.processes())


class Postgresql(Database):
    """A PostgreSQL server from Debian's packages."""

    kit_type = PostgresqlKit
    user = user("postgres")
    config = "postgresql.conf"
    settings = """
listen_addresses = ''
unix_socket_directories = '{folder}/run'
shared_buffers = 16MB
max_connections = 8
"""
    invalid_setting = "shared_buffers = lots", 'invalid value for parameter "shared_buffers": "lots"'
    sleep, clients = "SELECT pg_sleep(600)", 9
    make_table = "CREATE SCHEMA d; CREATE TABLE d.t (n int)"
    fill_table = "INSERT INTO d.t SELECT generate_series(1, 400000)"
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        initdb = (str(cls.programs / "initdb"), "-D", str(data))
        return (*initdb, "-A", "trust", "--no-sync", "-U", cls.user, "--wal-segsize=1")

    def client_command(self, text: str) -> Sequence[str]:
        where = ("-h", f"{self.folder}/run", "-U", self.user, "-d", "postgres")
        return (str(self.programs / "psql"), *where, "-XwAtqc", text)

    def recovery_pid(self) -> int:
        """Return the PID of the server process whose title shows that it is recovering, or 0."""
        found = [process for _, process in self.kit().server._scan()]
        # A process that is exiting has no arguments.
        return next((process.pid for process in found if "recovering" in "".join(process.argv[:1])), 0)


class Mariadb(Database):
    """A MariaDB server from Debian's packages."""

    kit_type = MariadbKit
    user = user("nobody")
    config = "my.cnf"
    settings = """[mariadbd]
skip-networking
socket = {folder}/run/db.sock
innodb-log-file-size = 64M
innodb-buffer-pool-size = 32M
max-connections = 10
"""
    invalid_setting = "no-such-thing = 1", "unknown variable 'no-such-thing=1'"
    sleep, clients = "SELECT sleep(600)", 12
    make_table = "CREATE DATABASE d; CREATE TABLE d.t (n int)"
    fill_table = "USE d; INSERT INTO t SELECT seq FROM seq_1_to_400000"

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        login = ("--auth-root-authentication-method=socket", f"--auth-root-socket-user={cls.user}")
        how = ("--no-defaults", "--skip-test-db", "--innodb-log-file-size=64M")
        return ("mariadb-install-db", *how, f"--datadir={data}", *login)

    def recovery_pid(self) -> int:
        """Return the PID of the single server process, even if its recovery has finished, or 0."""
        found = [process for _, process in self.kit().server._scan()]
        return next((process.pid for process in found if "--help" not in process.argv), 0)

    def client_command(self, text: str) -> Sequence[str]:
        where = (f"--socket={self.folder}/run/db.sock", f"--user={self.user}")
        return ("mariadb", "--no-defaults", *where, "-NBe", text)
