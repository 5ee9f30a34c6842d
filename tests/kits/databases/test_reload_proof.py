"""Tests that `follow` accepts a reload of a real PostgreSQL server only if the server could also start."""

import asyncio
import shutil
import subprocess
import time

from agent.readiness.follow import loads
from tests.kits.databases.servers import Postgresql
from tests.support.capabilities import program, require
from tests.support.waiting import wait_until

# The server logs each of these errors at a reload, and continues with its previous settings.
FATAL_SETTINGS = [
    "ssl_ca_file = 'missing.crt'",
    "ssl_ca_file = 'PG_VERSION'",
    "ssl_cert_file = 'PG_VERSION'",
    "ssl_ciphers = 'TYPO'",
    "ssl_key_file = 'public.key'",
    "ssl_key_file = 'unreadable.key'",
]


def test_reload_with_settings_that_prevent_a_start_is_invalid(postgresql: Postgresql) -> None:
    require(program("openssl"))
    data = postgresql.data
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt"
    subprocess.run(command.split(), cwd=data, check=True, capture_output=True)
    for name, mode in {"public.key": 0o644, "unreadable.key": 0, "server.key": 0o600}.items():
        (data / name).write_bytes((data / "server.key").read_bytes())
        (data / name).chmod(mode)
        shutil.chown(data / name, postgresql.user)
    postgresql.configure("ssl = on")
    postgresql.restore()
    instance = loads.Instance(main_pid=int((data / "postmaster.pid").read_text().split()[0]))

    def is_valid_with(name: str, text: str) -> bool:
        def find_reload():
            return asyncio.run(loads.find_reload(postgresql.run, instance, changed_at))

        previous = (data / name).read_text()
        (data / name).write_text(text)
        changed_at = time.time()
        postgresql.query("SELECT pg_reload_conf()")
        wait_until(lambda: find_reload().at > changed_at)
        is_valid = find_reload().is_valid
        (data / name).write_text(previous)
        return is_valid

    assert is_valid_with("postgresql.auto.conf", "ssl_ca_file = 'server.crt'")
    assert [line for line in FATAL_SETTINGS if is_valid_with("postgresql.auto.conf", line)] == []
    assert not is_valid_with("pg_hba.conf", "# no entry\n")
