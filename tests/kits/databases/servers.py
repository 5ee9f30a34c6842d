"""Database servers of the tests' own: unprivileged, on sockets in their folders."""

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
    """Who runs servers here: as root this one, else who we are."""
    return name if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name


class Database(ABC):
    """A server's data, and what is done with it."""

    kit_type: ClassVar[type[DatabaseKit[Any]]]
    user: ClassVar[str]
    config: ClassVar[str]  # the file's name in the data
    settings: ClassVar[str]
    wrong: ClassVar[tuple[str, str]]  # a setting, and what the server says of it
    sleep: ClassVar[str]  # a query that takes minutes
    clients: ClassVar[int]  # one more than it takes
    make_table: ClassVar[str]  # d.t
    fill_table: ClassVar[str]  # 400,000 rows more

    def __init__(self, folder: Path, run: Runner) -> None:
        self.folder, self.data, self.run = folder, folder / "data", run
        self.progress, self.lines = list[str](), list[str]()
        self.on_progress: Callable[[str], None] = self.progress.append
        self.configure(self.settings.format(folder=folder))

    @classmethod
    @abstractmethod
    def install(cls, data: Path) -> Sequence[str]:
        """The command that makes new data."""

    @abstractmethod
    def recovering(self) -> int:
        """The number of the process that replays the log; 0 while there is none."""

    @abstractmethod
    def ask(self, text: str) -> Sequence[str]:
        """The command of a client that asks this."""

    def configure(self, text: str) -> None:
        """Add this to its configuration."""
        with (self.data / self.config).open("a") as config:
            config.write(f"\n{text}\n")

    def kit(self, limits: Limits | None = None, **parameters: object) -> DatabaseKit[Any]:
        """The kit, as after an agent's restart."""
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
        """Run the action."""
        asyncio.run(self.kit().restore())

    def remove(self) -> None:
        """Run the action."""
        asyncio.run(self.kit().remove())

    def check(self) -> Check:
        """Run the action."""
        return asyncio.run(self.kit().quick_check())

    def processes(self) -> list[int]:
        """The server's, by number."""
        return [each.pid for each in asyncio.run(self.kit().server.processes())]

    def query(self, text: str) -> str:
        """What it answers."""
        return self.client(text).communicate(timeout=120)[0].strip()

    def client(self, text: str) -> subprocess.Popen[str]:
        """A client that asks this, and waits."""
        command = [*as_user(self.user), *self.ask(text)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd="/")

    def send(self, number: signal.Signals) -> None:
        """Signal all of its processes."""
        for pid in self.processes():
            with suppress(ProcessLookupError):  # it ended with the one before
                os.kill(pid, number)

    def crash(self) -> None:
        """As in a power cut, but for the disk."""
        self.send(signal.SIGKILL)
        wait_until(lambda: not self.processes())


class Postgresql(Database):
    """Debian's."""

    kit_type = PostgresqlKit
    user = user("postgres")
    config = "postgresql.conf"
    settings = """
listen_addresses = ''
unix_socket_directories = '{folder}/run'
shared_buffers = 16MB
max_connections = 8
"""
    wrong = "shared_buffers = lots", 'invalid value for parameter "shared_buffers": "lots"'
    sleep, clients = "SELECT pg_sleep(600)", 9
    make_table = "CREATE SCHEMA d; CREATE TABLE d.t (n int)"
    fill_table = "INSERT INTO d.t SELECT generate_series(1, 400000)"
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        initdb = (str(cls.programs / "initdb"), "-D", str(data))
        return (*initdb, "-A", "trust", "--no-sync", "-U", cls.user, "--wal-segsize=1")

    def ask(self, text: str) -> Sequence[str]:
        where = ("-h", f"{self.folder}/run", "-U", self.user, "-d", "postgres")
        return (str(self.programs / "psql"), *where, "-XwAtqc", text)

    def recovering(self) -> int:
        """Of several."""
        found = [each for _, each in self.kit().server._found()]
        # A process that is exiting has no arguments.
        return next((each.pid for each in found if "recovering" in "".join(each.argv[:1])), 0)


class Mariadb(Database):
    """Debian's."""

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
    wrong = "no-such-thing = 1", "unknown variable 'no-such-thing=1'"
    sleep, clients = "SELECT sleep(600)", 12
    make_table = "CREATE DATABASE d; CREATE TABLE d.t (n int)"
    fill_table = "USE d; INSERT INTO t SELECT seq FROM seq_1_to_400000"

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        login = ("--auth-root-authentication-method=socket", f"--auth-root-socket-user={cls.user}")
        how = ("--no-defaults", "--skip-test-db", "--innodb-log-file-size=64M")
        return ("mariadb-install-db", *how, f"--datadir={data}", *login)

    def recovering(self) -> int:
        """The only one, which may be ready as well."""
        found = [each for _, each in self.kit().server._found()]
        return next((each.pid for each in found if "--help" not in each.argv), 0)

    def ask(self, text: str) -> Sequence[str]:
        where = (f"--socket={self.folder}/run/db.sock", f"--user={self.user}")
        return ("mariadb", "--no-defaults", *where, "-NBe", text)
