"""What holds of MariaDB alone: interrupted while it recovers, hung, with settings that lose data."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path

import pytest

from agent.core.enums import Health
from agent.core.model import Limits
from recovery_kits.contract import KitError, WorksInPart
from recovery_kits.mariadb.validation import findings
from tests.kits.databases.conftest import Make
from tests.kits.databases.servers import Database, Mariadb
from tests.support.waiting import until


def test_what_was_acknowledged_is_there_after_a_crash_also_in_the_middle_of_recovery(
    mariadb: Database,
) -> None:
    mariadb.restore()
    mariadb.query("CREATE DATABASE d; USE d; CREATE TABLE t AS SELECT seq FROM seq_1_to_200000")
    mariadb.crash()

    async def stop_halfway() -> None:
        restoring = asyncio.create_task(mariadb.kit().restore())
        await until(mariadb.kit().server._found)
        restoring.cancel()
        await asyncio.gather(restoring, return_exceptions=True)
        await mariadb.kit().remove()

    asyncio.run(stop_halfway())
    assert mariadb.processes() == []
    mariadb.restore()
    assert mariadb.query("SELECT count(*) FROM d.t") == "200000"


@pytest.mark.parametrize("stopped", [False, True])
def test_it_is_removed_within_its_limit_whatever_it_is_doing(mariadb: Database, stopped: bool) -> None:
    mariadb.restore()
    client = mariadb.client(mariadb.sleep)
    if stopped:
        mariadb.send(signal.SIGSTOP)
    began = time.monotonic()
    asyncio.run(mariadb.kit(Limits(remove_ms=30_000), fast_within_ms=5_000).remove())
    assert time.monotonic() - began < 30
    assert mariadb.processes() == []
    client.communicate(timeout=10)


def test_a_server_that_refuses_a_locked_account_works_and_is_stopped_cleanly(mariadb: Database) -> None:
    mariadb.restore()
    mariadb.query("ALTER USER current_user() ACCOUNT LOCK")
    check = mariadb.check()
    assert check.health is Health.UNKNOWN
    assert check.why.startswith("it takes connections, but not this one: ERROR 4151")
    mariadb.remove()
    assert "Shutdown complete" in mariadb.kit().server.log.read_text()


def test_validate_finds_what_would_lose_data(mariadb: Database) -> None:
    assert asyncio.run(mariadb.kit().validate()) == []
    mariadb.configure("innodb-flush-log-at-trx-commit = 2")
    (found,) = asyncio.run(mariadb.kit().validate())
    assert found.problem.startswith("innodb-flush-log-at-trx-commit is 2")


@pytest.mark.parametrize(("version", "only_a_note"), [("99.1.2-MariaDB", False), ("10.3.39-MariaDB", True)])
def test_validate_finds_data_of_another_series(mariadb: Database, version: str, only_a_note: bool) -> None:
    (told,) = mariadb.data.glob("*_upgrade_info")
    told.write_text(version)
    (found,) = asyncio.run(mariadb.kit().validate())
    assert found.problem.startswith(f"the data is of {version}, and this node's server is 1")
    assert found.note is only_a_note


def test_another_server_on_its_socket_does_not_answer_for_it(mariadb: Database, make_database: Make) -> None:
    """Such as the distribution's own, which a boot has started on the standby."""
    other = make_database(Mariadb)
    other.restore()
    mariadb.configure(f"socket = {other.folder}/run/db.sock")
    (mariadb.data / "ibdata1").write_bytes(b"broken")
    with pytest.raises(KitError) as refused:
        mariadb.restore()
    assert not isinstance(refused.value, WorksInPart)
    assert other.query("SELECT 7") == "7"


def test_its_socket_may_be_named_from_its_data(mariadb: Database) -> None:
    mariadb.configure("socket = db.sock")
    mariadb.restore()
    assert mariadb.check().health is Health.OK


def test_validate_finds_a_binary_log_that_another_node_would_lack(mariadb: Database) -> None:
    mariadb.configure("log-bin")
    unsynced, named = asyncio.run(mariadb.kit().validate())
    assert unsynced.remedy == "set sync-binlog to 1"
    assert "is named after this machine" in named.problem
    mariadb.configure("log-bin = binlog\nsync-binlog = 1")
    assert asyncio.run(mariadb.kit().validate()) == []


@pytest.mark.parametrize(("folder", "note"), [("/", False), ("/sys", True)])
def test_a_binary_log_on_another_filesystem_may_move_unless_that_is_the_root(folder: str, note: bool) -> None:
    (found,) = findings(Path("/proc"), {"log-bin": f"{folder}/binlog", "sync-binlog": "1"})
    assert "isn't on the filesystem of the data" in found.problem
    assert found.note is note


@pytest.mark.parametrize(
    ("settings", "safe"),
    [
        ({"innodb-doublewrite": "ON"}, True),  # as 11.8 says it
        ({"innodb-doublewrite": "OFF"}, False),
        ({"innodb-doublewrite": "FALSE"}, False),
        ({"innodb-flush-log-at-trx-commit": "3", "log-bin": "binlog", "sync-binlog": "0"}, True),
    ],
)
def test_settings_are_understood_in_each_versions_words(
    tmp_path: Path, settings: dict[str, str], safe: bool
) -> None:
    assert (not list(findings(tmp_path, settings))) is safe
