"""A client of PostgreSQL whose every acknowledged row must be found again.

It is `tests.machines.records` with a table, which SETUP makes. It keeps its connection, as applications do,
and connects anew when that breaks.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.machines.records import Records, write_for_ever

SETUP = "CREATE TABLE kept (number bigint); CREATE ROLE app LOGIN PASSWORD 'lab'; GRANT INSERT ON kept TO app"
PORT = 5432
LOGIN = "user=app password=lab dbname=postgres"
# The seconds (the last one's are thousandths) after which a server that is gone is given up. One that is slow
# has long for a login: each that is given up leaves it a further process to work for.
LIMITS = "connect_timeout=60 keepalives_idle=3 keepalives_interval=1 keepalives_count=3 tcp_user_timeout=5000"


class Rows(Records):
    """The running writer; its source is the VPC's own."""

    PROGRAM = "tests.lab.rows"


class Session:
    """One client of psql's, again and again."""

    def __init__(self, address: str, port: str) -> None:
        self._argv = (
            "psql",
            "-XAtqw",
            "-v",
            "ON_ERROR_STOP=1",
            f"host={address} port={port} {LOGIN} {LIMITS}",
        )
        self._psql = self._connect()

    def stored(self, number: int) -> bool:
        """Whether the server says so; else the connection is gone."""
        assert self._psql.stdin
        assert self._psql.stdout
        try:
            self._psql.stdin.write(f"INSERT INTO kept VALUES ({number}); SELECT {number};\n")
            self._psql.stdin.flush()
            if self._psql.stdout.readline() == f"{number}\n":
                return True
        except BrokenPipeError:
            pass  # it has ended, and said why
        self._psql.kill()
        self._psql.wait()
        self._psql = self._connect()
        return False

    def _connect(self) -> subprocess.Popen[str]:
        return subprocess.Popen(self._argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


if __name__ == "__main__":
    file, begin, wait, to, to_port, _source = sys.argv[1:]
    write_for_ever(Session(to, to_port).stored, Path(file), int(begin), float(wait))
