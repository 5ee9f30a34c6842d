"""Tests specific to the `mariadb` kit: interrupted recovery, a hung server, and settings that lose data."""

import asyncio
import signal
import time
from pathlib import Path

import pytest

from agent.core.enums import Health
from agent.core.model import Limits
from recovery_kits.contract import KitError, WorksInPart
from recovery_kits.linux.syn_probe import probe_port
from recovery_kits.mariadb.validation import findings
from tests.kits.databases.conftest import DatabaseFactory
from tests.kits.databases.servers import Database, Mariadb
from tests.support.capabilities import RAW_SOCKETS, needs
from tests.support.waiting import until


def test_committed_rows_survive_crash_and_interrupted_recovery(
    mariadb: Database,
) -> None:
    mariadb.restore()
    mariadb.query("CREATE DATABASE d; USE d; CREATE TABLE t AS SELECT seq FROM seq_1_to_200000")
    mariadb.crash()

    async def stop_halfway() -> None:
        restoring = asyncio.create_task(mariadb.kit().restore())
        await until(mariadb.kit().server._scan)
        restoring.cancel()
        await asyncio.gather(restoring, return_exceptions=True)
        await mariadb.kit().remove()

    asyncio.run(stop_halfway())
    assert mariadb.processes() == []
    mariadb.restore()
    assert mariadb.query("SELECT count(*) FROM d.t") == "200000"


@pytest.mark.parametrize("stopped", [False, True])
def test_remove_stops_busy_or_hung_server_within_timeout(mariadb: Database, stopped: bool) -> None:
    mariadb.restore()
    client = mariadb.client(mariadb.sleep)
    if stopped:
        mariadb.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    asyncio.run(mariadb.kit(Limits(remove_ms=30_000), fast_within_ms=5_000).remove())
    assert time.monotonic() - began < 30
    assert mariadb.processes() == []
    client.communicate(timeout=10)


def test_locked_account_makes_check_unknown_and_shutdown_stays_clean(mariadb: Database) -> None:
    mariadb.restore()
    mariadb.query("ALTER USER current_user() ACCOUNT LOCK")
    check = mariadb.check()
    assert check.health is Health.UNKNOWN
    assert check.why == "the database server accepts connections but rejected the health check"
    assert check.output.startswith("ERROR 4151")
    mariadb.remove()
    assert "Shutdown complete" in mariadb.kit().server.log.read_text()


@needs(RAW_SOCKETS)
def test_probes_of_detected_port_are_not_counted_as_aborted_connections(mariadb: Database) -> None:
    port, kit = mariadb.listen("127.0.0.1"), mariadb.kit()
    asyncio.run(kit.restore())
    assert kit.detected_port() == port
    before = mariadb.query("SHOW GLOBAL STATUS LIKE 'Aborted_connects'")
    for _ in range(150):  # MariaDB blocks a host after 100 errors.
        asyncio.run(probe_port("127.0.0.1", port))
    assert mariadb.query("SHOW GLOBAL STATUS LIKE 'Aborted_connects'") == before


def test_validate_reports_non_durable_setting(mariadb: Database) -> None:
    assert asyncio.run(mariadb.kit().validate()) == []
    mariadb.configure("innodb-flush-log-at-trx-commit = 2")
    (found,) = asyncio.run(mariadb.kit().validate())
    assert found.problem.startswith("innodb-flush-log-at-trx-commit is 2")


@pytest.mark.parametrize(("version", "only_a_note"), [("99.1.2-MariaDB", False), ("10.3.39-MariaDB", True)])
def test_validate_reports_data_from_other_release_series(
    mariadb: Database, version: str, only_a_note: bool
) -> None:
    (told,) = mariadb.data.glob("*_upgrade_info")
    told.write_text(version)
    (found,) = asyncio.run(mariadb.kit().validate())
    assert found.problem.startswith(
        f"the data was written by version {version}, but this node's server is version 1"
    )
    assert found.note is only_a_note


def test_restore_does_not_mistake_other_server_on_same_socket(
    mariadb: Database, make_database: DatabaseFactory
) -> None:
    """An example is the distribution's default server, started at boot on the standby."""
    other = make_database(Mariadb)
    other.restore()
    mariadb.configure(f"socket = {other.folder}/run/db.sock")
    (mariadb.data / "ibdata1").write_bytes(b"broken")
    with pytest.raises(KitError) as refused:
        mariadb.restore()
    assert not isinstance(refused.value, WorksInPart)
    assert other.query("SELECT 7") == "7"


def test_socket_path_may_be_relative_to_data_directory(mariadb: Database) -> None:
    mariadb.configure("socket = db.sock")
    mariadb.restore()
    assert mariadb.check().health is Health.OK


def test_validate_reports_unsynced_or_host_named_binary_log(mariadb: Database) -> None:
    mariadb.configure("log-bin")
    unsynced, named = asyncio.run(mariadb.kit().validate())
    assert unsynced.remedy == "set sync-binlog to 1"
    assert "is named after this host" in named.problem
    mariadb.configure("log-bin = binlog\nsync-binlog = 1")
    assert asyncio.run(mariadb.kit().validate()) == []


@pytest.mark.parametrize(("folder", "note"), [("/", False), ("/sys", True)])
def test_binary_log_on_other_filesystem_is_note_unless_on_root(folder: str, note: bool) -> None:
    (found,) = findings(Path("/proc"), {"log-bin": f"{folder}/binlog", "sync-binlog": "1"})
    assert "is not on the same filesystem as the data" in found.problem
    assert found.note is note


@pytest.mark.parametrize(
    ("settings", "safe"),
    [
        ({"innodb-doublewrite": "ON"}, True),  # The spelling in MariaDB 11.8.
        ({"innodb-doublewrite": "OFF"}, False),
        ({"innodb-doublewrite": "FALSE"}, False),
        ({"innodb-flush-log-at-trx-commit": "3", "log-bin": "binlog", "sync-binlog": "0"}, True),
    ],
)
def test_durability_check_accepts_spellings_of_each_version(
    tmp_path: Path, settings: dict[str, str], safe: bool
) -> None:
    assert (not list(findings(tmp_path, settings))) is safe
