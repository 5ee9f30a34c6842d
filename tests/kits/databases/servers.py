"""Private database servers for tests. They run unprivileged and listen on Unix sockets in their own
folders.
"""

import asyncio
import os
import pwd
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

from agent.core.model import Limits
from agent.process.runner import Runner
from recovery_kits.contract import ALWAYS, Authority, Check, Site, Tools
from recovery_kits.databases.kit import DatabaseKit
from recovery_kits.linux.users import as_user
from recovery_kits.mariadb import MariadbKit
from recovery_kits.mysql import MysqlKit
from recovery_kits.postgresql import PostgresqlKit
from recovery_kits.testing import NoAws
from tests.support.waiting import wait_until

MYSQL_DIR = Path(__file__).parents[3] / "build/mysql"  # `make mysql` installs each version here.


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
    tcp_settings: ClassVar[str]  # Settings with which the server listens on {host} and {port}.
    clean_shutdown: ClassVar[str]  # A line that the server logs only after a clean shutdown.
    parameters: ClassVar[Mapping[str, object]] = {}  # The kit's parameters, in addition to `data`.

    def __init__(self, folder: Path, run: Runner) -> None:
        self.folder, self.data, self.run = folder, folder / "data", run
        self.progress, self.lines = list[str](), list[str]()
        self.forced_stops = list[str]()
        self.site = Site()
        self.authority: Authority = ALWAYS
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
            report_forced_stop=self.forced_stops.append,
            site=self.site,
            authority=self.authority,
        )
        return self.kit_type(
            self.kit_type.Parameters(data=self.data, **{**self.parameters, **parameters}), tools
        )

    def restore(self) -> None:
        asyncio.run(self.kit().restore())

    def remove(self) -> None:
        asyncio.run(self.kit().remove())

    def check(self, **parameters: Any) -> Check:
        """Run the kit's quick check and return the result."""
        return asyncio.run(asyncio.wait_for(self.kit(**parameters).quick_check(), 60))

    def listen(self, host: str) -> int:
        """Configure the server to listen on `host` and a free TCP port, and return that port."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port: int = probe.getsockname()[1]
        self.configure(self.tcp_settings.format(host=host, port=port))
        return port

    def has_stopped_cleanly(self) -> bool:
        """Return whether the server has exited after a clean shutdown, without a warning from the kit."""
        log = self.kit().server.log.read_text()
        return not self.processes() and not self.forced_stops and self.clean_shutdown in log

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
    tcp_settings = "listen_addresses = '{host}'\nport = {port}"
    clean_shutdown = "checkpoint starting: shutdown"
    programs = max(
        Path("/usr/lib/postgresql").glob("*/bin"),
        key=lambda path: int(path.parent.name),
        default=Path("/usr/lib/postgresql/bin"),
    )

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        initdb = (str(cls.programs / "initdb"), "-D", str(data))
        return (*initdb, "-A", "trust", "--no-sync", "-U", cls.user, "--wal-segsize=1")

    def client_command(self, text: str) -> Sequence[str]:
        sockets = (self.folder / "run").glob(".s.PGSQL.*[0-9]")
        port = next((path.suffix[1:] for path in sockets), "5432")
        where = ("-h", f"{self.folder}/run", "-p", port, "-U", self.user, "-d", "postgres")
        return (str(self.programs / "psql"), *where, "-XwAtqc", text)

    def recovery_pid(self) -> int:
        """Return the PID of the server process whose title shows that it is recovering, or 0."""
        found = [process for _, process in self.kit().server._scan()]
        # A process that is exiting has no arguments.
        return next((process.pid for process in found if "recovering" in "".join(process.argv[:1])), 0)


class Mariadb(Database):
    """A MariaDB server from Debian's packages."""

    kit_type: ClassVar[type[MariadbKit]] = MariadbKit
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
    tcp_settings = "skip-networking = 0\nbind-address = {host}\nport = {port}"
    clean_shutdown = "Shutdown complete"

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


class Mysql(Mariadb):
    """A MySQL server from conda-forge, whose user can log in without a password."""

    version: ClassVar[str]
    programs: ClassVar[Path]
    kit_type = MysqlKit
    settings = """[mysqld]
skip-networking
socket = {folder}/run/db.sock
mysqlx-socket = {folder}/run/a-second.sock
innodb-buffer-pool-size = 32M
performance-schema = OFF
max-connections = 10
plugin-load-add = auth_socket.so
"""
    fill_table = (
        "SET cte_max_recursion_depth = 400000; INSERT INTO d.t "
        "WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 400000) SELECT n FROM s"
    )
    tcp_settings = Mariadb.tcp_settings + "\nmysqlx-bind-address = 127.0.0.3\nmysqlx-port = {port}"

    @classmethod
    def prepare(cls, folder: Path) -> None:
        """Copy the installation if the server's user cannot read the checkout, and write the init file."""
        prefix = MYSQL_DIR / cls.version
        assert (prefix / "bin/mysqld").exists(), f"MySQL {cls.version} is not installed; run: make mysql"
        if subprocess.run([*as_user(cls.user), "test", "-x", prefix / "bin/mysqld"], check=False).returncode:
            prefix = shutil.copytree(prefix, folder / "mysql", symlinks=True)
        cls.programs = prefix / "bin"
        cls.parameters = {"programs": cls.programs}
        account = f"'{cls.user}'@'localhost'"
        (folder / "init.sql").write_text(
            f"CREATE USER {account} IDENTIFIED BY '';\nGRANT ALL ON *.* TO {account} WITH GRANT OPTION;\n"
        )

    @classmethod
    def install(cls, data: Path) -> Sequence[str]:
        options = ("--no-defaults", "--initialize-insecure", f"--init-file={data.parent}/init.sql")
        return (str(cls.programs / "mysqld"), *options, f"--datadir={data}")

    def client_command(self, text: str) -> Sequence[str]:
        return (str(self.programs / "mysql"), *super().client_command(text)[1:])


class Mysql80(Mysql):
    """MySQL 8.0."""

    version = "8.0"


class Mysql84(Mysql):
    """MySQL 8.4."""

    version = "8.4"
