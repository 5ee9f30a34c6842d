"""Tests of the alarm for a real database server without a free connection slot, with an injected clock."""

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest

from agent.core.enums import Health
from agent.core.ids import HierarchyId, Tag
from agent.executor.kit_conditions import ResourceConditions
from agent.i18n import in_english
from recovery_kits.contract import Check
from recovery_kits.databases.connection_slots import EXHAUSTED_S, ConnectionSlots
from recovery_kits.linux.users import as_user
from tests.kits.databases.servers import Database, Postgresql
from tests.support.services import make_conditions
from tests.support.waiting import wait_until


class WatchedKit:
    """The kit of a running server, with the events of its conditions."""

    def __init__(self, database: Database) -> None:
        self.kit = database.kit()
        self.events = list[str]()
        self._now_s = 0.0
        table = make_conditions(lambda _kind, _severity, text: self.events.append(in_english(text)))
        self.conditions = ResourceConditions(table, HierarchyId("shop"), Tag("db"), database.kit_type)
        tools = replace(self.kit.tools, conditions=self.conditions)
        self.kit._slots = ConnectionSlots(tools, lambda: self._now_s)
        asyncio.run(self.kit.restore())

    def check_after(self, delay_s: float) -> Check:
        self._now_s += delay_s
        return asyncio.run(self.kit.quick_check())


@contextmanager
def sessions(database: Database, count: int) -> Iterator[None]:
    """Hold `count` idle sessions."""
    command = [*as_user(database.user), *database.client_command("")][:-1]
    command[-1:] = ["-XwAtq"] if isinstance(database, Postgresql) else ["-NB", "--unbuffered"]
    with ExitStack() as stack:
        for _ in range(count):
            client = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, cwd="/")
            )
            assert client.stdin
            assert client.stdout
            client.stdin.write(b"SELECT 1;\n")
            assert client.stdout.readline() == b"1\n"
        yield


def count_sessions(database: Database) -> int:
    """Return the number of other sessions. The server ends a session some time after its client."""
    if isinstance(database, Postgresql):
        return int(database.query("SELECT count(*) FROM pg_stat_activity WHERE client_port = -1") or 99) - 1
    return int((database.query("SHOW STATUS LIKE 'Threads_connected'") or "99").split()[-1]) - 1


def test_slots_that_stay_taken_raise_alarm_but_a_peak_or_a_last_free_slot_does_not(
    database: Database,
) -> None:
    watched = WatchedKit(database)
    slots = 5 if isinstance(database, Postgresql) else 10

    def check_after(delay_s: float, held: int) -> None:
        if held < slots:
            wait_until(lambda: count_sessions(database) == held)
        assert watched.check_after(delay_s).health is not Health.FAILED

    with sessions(database, slots - 1):
        with sessions(database, 1):
            check_after(0, slots)
            check_after(EXHAUSTED_S - 1, slots)
        check_after(1, slots - 1)
        check_after(EXHAUSTED_S, slots - 1)
        with sessions(database, 1):
            check_after(1, slots)
            assert watched.events == []
            check_after(EXHAUSTED_S, slots)
            assert watched.events == [
                "all ordinary connection slots of db on db-01 have been taken for at least a minute"
            ]
        check_after(1, slots - 1)
    assert watched.events[1:] == ["db has a free connection slot again"]


def test_check_that_gets_no_slot_itself_raises_alarm_which_a_stop_ends(database: Database) -> None:
    watched = WatchedKit(database)
    wait_until(lambda: count_sessions(database) == 0)
    with sessions(database, 7 if isinstance(database, Postgresql) else 10):
        wait_until(lambda: count_sessions(database) < 98)
        with sessions(database, 1):
            assert [watched.check_after(EXHAUSTED_S).health for _ in range(2)] == [Health.UNKNOWN] * 2
            assert len(watched.conditions.table.active()) == 1
    asyncio.run(watched.kit.remove())
    assert watched.conditions.table.active() == []


def test_error_in_query_of_slots_does_not_change_check(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing = "SELECT (SELECT 1 UNION SELECT 2);"
    monkeypatch.setattr("recovery_kits.postgresql.kit.POSTGRESQL_QUERY", failing)
    monkeypatch.setattr("recovery_kits.mariadb.kit.MYSQL_QUERY", failing)
    assert WatchedKit(database).check_after(0) == Check.ok()
