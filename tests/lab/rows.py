"""A PostgreSQL client that inserts numbered rows, to detect the loss of acknowledged commits.

It works like `tests.machines.records`, but writes to the table that SETUP creates. Like a real application,
it keeps its connection open and reconnects when the connection breaks.
"""

import subprocess
import sys
from pathlib import Path

from tests.machines.records import RecordWriter, write_forever

SETUP = "CREATE TABLE kept (number bigint); CREATE ROLE app LOGIN PASSWORD 'lab'; GRANT INSERT ON kept TO app"
PORT = 5432
LOGIN = "user=app password=lab dbname=postgres"
# Timeouts that detect a dead server, in seconds (tcp_user_timeout is in milliseconds). The connect timeout is
# long, because each abandoned login leaves a slow server with one more process to run.
TIMEOUT_OPTIONS = (
    "connect_timeout=60 keepalives_idle=3 keepalives_interval=1 keepalives_count=3 tcp_user_timeout=5000"
)


class RowWriter(RecordWriter):
    """Handle to a process that inserts numbered rows into PostgreSQL. It ignores the source address."""

    PROGRAM = "tests.lab.rows"


class Session:
    """A long-running psql process, which is restarted whenever its connection fails."""

    def __init__(self, address: str, port: str) -> None:
        self._argv = (
            "psql",
            "-XAtqw",
            "-v",
            "ON_ERROR_STOP=1",
            f"host={address} port={port} {LOGIN} {TIMEOUT_OPTIONS}",
        )
        self._psql = self._connect()

    def try_insert(self, number: int) -> bool:
        """Insert a row and return whether the server acknowledged it. After a failure, reconnect."""
        assert self._psql.stdin
        assert self._psql.stdout
        try:
            self._psql.stdin.write(f"INSERT INTO kept VALUES ({number}); SELECT {number};\n")
            self._psql.stdin.flush()
            if self._psql.stdout.readline() == f"{number}\n":
                return True
        except BrokenPipeError:
            pass  # psql has exited and has logged the reason.
        self._psql.kill()
        self._psql.wait()
        self._psql = self._connect()
        return False

    def _connect(self) -> subprocess.Popen[str]:
        return subprocess.Popen(self._argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


if __name__ == "__main__":
    file, begin, wait, to, to_port, _source = sys.argv[1:]
    write_forever(Session(to, to_port).try_insert, Path(file), int(begin), float(wait))
