"""What holds of each kind of database server: killed, stopped, overloaded, broken."""

from __future__ import annotations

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
from tests.kits.databases.conftest import Make
from tests.kits.databases.servers import Database
from tests.support.waiting import wait_until


def test_it_starts_answers_and_stops_also_when_asked_twice(database: Database) -> None:
    assert database.check().health is Health.FAILED
    for _ in range(2):
        database.restore()
        assert database.check().health is Health.OK
    for _ in range(2):
        database.remove()
        assert database.processes() == []
    assert database.lines == [], "it ended when it was asked to"


def test_one_that_is_about_to_begin_is_removed_too(database: Database, tmp_path: Path) -> None:
    """Else a busy machine would begin it after a remove that found nothing."""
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


def test_a_pid_file_that_names_another_server_harms_neither(database: Database, make_database: Make) -> None:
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


def test_where_no_connection_is_left_nobody_can_tell(database: Database) -> None:
    database.restore()
    clients = [database.client(database.sleep) for _ in range(database.clients)]
    wait_until(lambda: any(each.poll() is not None for each in clients))  # the one that was sent away
    check = database.check()
    assert check.health is Health.UNKNOWN
    assert "it takes connections, but not this one" in check.why
    with pytest.raises(WorksInPart):
        database.restore()
    database.remove()
    for client in clients:
        client.communicate(timeout=10)


def test_a_server_that_runs_and_cannot_be_asked_moves_nothing(database: Database) -> None:
    database.restore()
    check = asyncio.run(database.kit(user="nobody-of-this-name").quick_check())
    assert check.health is Health.UNKNOWN
    assert "this node has no user nobody-of-this-name" in check.why


def test_a_broken_configuration_fails_with_the_servers_own_sentence(database: Database) -> None:
    setting, said = database.wrong
    database.configure(setting)
    with pytest.raises(KitError, match=re.escape(said)):
        database.restore()


def test_on_a_standby_without_the_data_there_is_nothing_to_do(database: Database) -> None:
    database.data.rename(database.folder / "away")
    assert asyncio.run(database.kit().validate()) == []
    assert database.check().health is Health.FAILED
    database.remove()
    with pytest.raises(KitError, match=r"has no (PostgreSQL|MariaDB) data"):
        database.restore()


def test_a_unit_that_starts_such_a_server_at_boot_is_noted_also_on_a_standby(database: Database) -> None:
    database.data.rename(database.folder / "away")
    wanted = database.folder / "units/multi-user.target.wants"
    wanted.mkdir(parents=True)
    for unit in ("mariadb.service", "postgresql-15.service", "cron.service"):
        (wanted / unit).symlink_to("/dev/null")
    (found,) = asyncio.run(database.kit().validate())
    assert found.note
    assert f"systemctl disable --now {database.kit_type.kind}" in found.remedy


def test_a_standby_is_compared_by_its_program_its_user_and_its_configuration(database: Database) -> None:
    config = (database.data / database.config).rename(database.folder / database.config)
    needed = asyncio.run(database.kit(config=config).relies_on())
    (program,) = (Path(each.name) for each in needed if each.kind == "program")
    assert program.name in database.kit_type.names
    assert {Same("user", database.user), Same("file", str(config))} < set(needed)


def test_a_standby_needs_no_configuration_that_comes_with_the_data(database: Database) -> None:
    assert (database.data / database.config).exists()
    assert [each for each in asyncio.run(database.kit().relies_on()) if each.kind == "file"] == []


def test_programs_that_are_not_where_the_file_says_are_found_missing(database: Database) -> None:
    (found,) = asyncio.run(database.kit(programs=database.folder).validate())
    assert found.problem.endswith(f"in {database.folder}")
    assert "`programs`" in found.remedy


def test_where_a_look_for_it_costs_much_the_server_keeps_most_of_the_processor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = list[float]()

    def among_thousands(*_: object) -> list[tuple[str, Process]]:
        looks.append(time.thread_time())
        while time.thread_time() < looks[-1] + 0.1:
            pass
        return [("postgres", Process(1, ("postgres",)))]

    monkeypatch.setattr("recovery_kits.linux.processes.running_as", among_thousands)
    assert not asyncio.run(DatabaseServer((), tmp_path, tmp_path / "log").gone_within(1.0))
    assert len(looks) <= 3
