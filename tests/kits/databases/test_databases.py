"""Tests that apply to all database kits, with servers that are killed, overloaded or misconfigured."""

import asyncio
import re
import subprocess
import time
from pathlib import Path

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Same, WorksInPart
from recovery_kits.databases.server import DatabaseServer
from recovery_kits.linux.processes import Process
from tests.kits.databases.conftest import DatabaseFactory
from tests.kits.databases.servers import Database
from tests.support.output import raises_with_output
from tests.support.waiting import wait_until


def test_restore_and_remove_are_idempotent(database: Database) -> None:
    assert database.check().health is Health.FAILED
    for _ in range(2):
        database.restore()
        assert database.check().health is Health.OK
    for _ in range(2):
        database.remove()
        assert database.processes() == []
    assert database.has_stopped_cleanly(), "it ended when it was asked to"


def test_remove_kills_launcher_of_starting_server(database: Database, tmp_path: Path) -> None:
    """Otherwise, on a busy host, the server could start after a remove that found no process."""
    launcher = tmp_path / "setsid"
    launcher.write_text("#!/bin/sh\necho\nread _\n")
    launcher.chmod(0o755)
    argv = (launcher, "-D", database.data)
    with subprocess.Popen(argv, cwd="/", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as beginning:
        assert beginning.stdout is not None
        beginning.stdout.readline()
        assert database.processes() == [beginning.pid]
        database.remove()
        assert beginning.wait(10) < 0


def test_pid_file_naming_other_server_affects_neither_server(
    database: Database, make_database: DatabaseFactory
) -> None:
    other = make_database(type(database))
    for each in (database, other):
        each.restore()
    database.crash()
    (theirs,) = other.data.glob("*.pid")
    (database.data / theirs.name).write_bytes(theirs.read_bytes())
    assert database.check().health is Health.FAILED
    database.remove()
    database.restore()
    assert (database.query("SELECT 8"), other.query("SELECT 7")) == ("8", "7")


def test_check_is_unknown_when_connections_are_exhausted(database: Database) -> None:
    database.restore()
    clients = [database.client(database.sleep) for _ in range(database.clients)]
    # Wait until the server rejects a client.
    wait_until(lambda: any(each.poll() is not None for each in clients))
    check = database.check()
    assert check.health is Health.UNKNOWN
    assert "accepts connections but rejected the health check" in check.why
    with pytest.raises(WorksInPart):
        database.restore()
    database.remove()
    for client in clients:
        client.communicate(timeout=10)


def test_check_is_unknown_when_running_server_cannot_be_queried(database: Database) -> None:
    database.restore()
    check = asyncio.run(database.kit(user="nobody-of-this-name").quick_check())
    assert check.health is Health.UNKNOWN
    assert "this node has no user nobody-of-this-name" in check.why


def test_restore_reports_server_error_for_invalid_configuration(database: Database) -> None:
    setting, said = database.invalid_setting
    database.configure(setting)
    with raises_with_output(KitError, re.escape(said)):
        database.restore()


def test_standby_without_data_validates_and_removes_but_cannot_restore(database: Database) -> None:
    database.data.rename(database.folder / "away")
    assert asyncio.run(database.kit().validate()) == []
    assert database.check().health is Health.FAILED
    database.remove()
    with pytest.raises(KitError, match=r"is not a (PostgreSQL|MariaDB|MySQL) data directory"):
        database.restore()


def test_validate_on_standby_notes_unit_enabled_at_boot(database: Database) -> None:
    database.data.rename(database.folder / "away")
    wanted = database.folder / "units/multi-user.target.wants"
    wanted.mkdir(parents=True)
    unit = {"postgresql": "postgresql-15"}.get(database.kit_type.kind, database.kit_type.kind)
    for name in (unit, "cron"):
        (wanted / f"{name}.service").symlink_to("/dev/null")
    (found,) = asyncio.run(database.kit().validate())
    assert found.note
    assert f"systemctl disable --now {database.kit_type.kind}" in found.remedy


def test_relies_on_lists_program_user_and_configuration(database: Database) -> None:
    config = (database.data / database.config).rename(database.folder / database.config)
    needed = asyncio.run(database.kit(config=config).relies_on())
    (program,) = (Path(each.name) for each in needed if each.kind == "program")
    assert program.name in database.kit_type.names
    assert {Same("user", database.user), Same("file", str(config))} < set(needed)


def test_relies_on_omits_configuration_inside_data_directory(database: Database) -> None:
    assert (database.data / database.config).exists()
    assert [each for each in asyncio.run(database.kit().relies_on()) if each.kind == "file"] == []


def test_validate_reports_programs_missing_from_configured_folder(database: Database) -> None:
    (found,) = asyncio.run(database.kit(programs=database.folder).validate())
    assert found.problem.endswith(f"in {database.folder}")
    assert "`programs`" in found.remedy


def test_exit_polling_backs_off_when_process_scan_is_expensive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = list[float]()

    def among_thousands(*_: object) -> list[tuple[str, Process]]:
        looks.append(time.thread_time())
        while time.thread_time() < looks[-1] + 0.1:
            pass
        return [("postgres", Process(1, ("postgres",)))]

    monkeypatch.setattr("recovery_kits.linux.processes.running_as", among_thousands)
    assert not asyncio.run(DatabaseServer((), tmp_path, tmp_path / "log").wait_for_exit(1.0))
    assert len(looks) <= 3
