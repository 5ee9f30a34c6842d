"""A database's recovery under an agent's limits: they end one that hangs, and none that goes on."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise

from agent.core.effects import StartAction
from agent.core.enums import Action, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, HierarchyId, Instant, Tag
from agent.executor.actions import Actions
from recovery_kits.databases.server import work_done
from recovery_kits.linux.processes import Process
from recovery_kits.mariadb.kit import LEAST_DONE
from tests.kits.databases.servers import Database
from tests.support.waiting import until

DB = Tag("db")
LIMIT_S = 3.0
BUSY_S = 2 * LIMIT_S  # for so long a recovery has a twelfth of a processor
WORKS_A_LITTLE = """
import os, signal, time
while True:
    os.kill(os.getpid(), signal.SIGSTOP)
    until_s = time.process_time() + 0.006
    while time.process_time() < until_s:
        pass
"""


async def restore(database: Database, meanwhile: Callable[[int], Awaitable[None]]) -> ActionFinished:
    """As an agent does it, with `limits.restore = "3s"`; the other gets who recovers."""
    ended = list[ActionFinished]()
    async with asyncio.TaskGroup() as group:
        actions = Actions(group, lambda: Instant(time.monotonic_ns() // 1_000_000), ended.append)
        database.on_progress = lambda text: actions.progressed(DB, text)
        actions.use({DB: database.kit()})
        limit_ms = int(LIMIT_S * 1_000)
        actions.start(StartAction(ActionId(1), HierarchyId("app"), DB, Action.RESTORE, limit_ms, 3_600_000))
        found = list[int]()
        await until(lambda: found.append(database.recovering()) or found[-1])
        await meanwhile(found[-1])
        await actions.idle()
    return ended[0]


async def hang(database: Database, _pid: int) -> None:
    """Whatever recovers it stands still, also what takes another's place."""
    until_s = time.monotonic() + LIMIT_S / 2  # after the limit the kit ends it
    while time.monotonic() < until_s:
        if pid := database.recovering():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        await asyncio.sleep(0.02)


async def be_slow(database: Database, _pid: int) -> None:
    """As on a busy machine; a process that only prepares the recovery may be seen first."""
    until_s = time.monotonic() + BUSY_S
    while time.monotonic() < until_s:
        if pid := database.recovering():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
                await asyncio.sleep(0.46)
                os.kill(pid, signal.SIGCONT)
        await asyncio.sleep(0.04)


def crash_with_much_to_recover(database: Database) -> None:
    """Three inserts that are in its log alone."""
    database.restore()
    for _ in range(3):
        database.query(database.fill_table)
    database.crash()


def test_a_recovery_that_hangs_is_ended_by_its_limit_and_a_slow_one_never(database: Database) -> None:
    database.restore()
    database.query(database.make_table)
    crash_with_much_to_recover(database)
    hung = asyncio.run(restore(database, partial(hang, database)))
    assert hung.outcome is Outcome.TIMED_OUT, hung.detail
    database.remove()
    assert database.processes() == []

    crash_with_much_to_recover(database)
    began = time.monotonic()
    slow = asyncio.run(restore(database, partial(be_slow, database)))
    assert slow.outcome is Outcome.OK, slow.detail
    assert time.monotonic() - began > LIMIT_S
    assert database.query("SELECT count(*) FROM d.t") == "2400000"


def test_the_few_milliseconds_that_a_busy_machine_has_for_a_recovery_count() -> None:
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", WORKS_A_LITTLE]) as process:
        try:
            done = list[int]()
            for _ in range(5):
                os.waitpid(process.pid, os.WUNTRACED)
                done.append(work_done([Process(process.pid, ())], unit_ms=1))
                os.kill(process.pid, signal.SIGCONT)
        finally:
            process.kill()
    assert min(after - before for before, after in pairwise(done)) >= LEAST_DONE
