"""What holds of PostgreSQL alone: orphaned processes, a recovery that hangs, slow stops."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.core.model import Limits
from recovery_kits.contract import KitError
from recovery_kits.databases.server import as_user, make_folder
from tests.kits.databases.servers import Postgresql
from tests.support.commands import lives
from tests.support.waiting import until, wait_until

SOON = Limits(remove_ms=20_000)


def test_backends_that_outlive_their_first_process_do_not_keep_it_from_starting(
    postgresql: Postgresql,
) -> None:
    postgresql.restore()
    first, *_ = (postgresql.data / "postmaster.pid").read_text().split()
    postgresql.send(signal.SIGSTOP)
    os.kill(int(first), signal.SIGKILL)
    wait_until(lambda: not lives(int(first)))
    postgresql.restore()
    assert postgresql.query("SELECT 1") == "1"


@contextmanager
def held_at(segment: Path) -> Iterator[Callable[[], bool]]:
    """Whoever opens that part of the log waits meanwhile, by a lease (fcntl(2)); gives whether one does."""
    with segment.open("rb") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK


def test_a_recovery_loses_nothing_also_when_it_is_removed_and_tells_how_it_goes_on_unless_it_hangs(
    postgresql: Postgresql,
) -> None:
    postgresql.configure("max_wal_size = 4GB\ncheckpoint_timeout = 1h\nrecovery_init_sync_method = syncfs")
    postgresql.restore()
    postgresql.query("CREATE TABLE t AS SELECT n, repeat('x', 200) FROM generate_series(1, 300000) n")
    postgresql.crash()
    second, _, fourth, *_ = sorted(postgresql.data.glob("pg_wal/0*"))[1:]

    async def remove_halfway() -> None:
        with held_at(second) as is_reached:
            restoring = asyncio.create_task(postgresql.kit().restore())
            await until(is_reached)
            restoring.cancel()
            await asyncio.gather(restoring, return_exceptions=True)
            await postgresql.kit(SOON).remove()

    asyncio.run(remove_halfway())
    assert postgresql.processes() == []

    async def stop_halfway() -> None:
        with held_at(fourth):
            with held_at(second) as is_reached:
                restoring = asyncio.create_task(postgresql.kit().restore())
                await until(is_reached)
                pid = postgresql.recovering()
                assert pid
                os.kill(pid, signal.SIGSTOP)  # waiting for a lease takes processor time: the kernel polls
                told = len(postgresql.progress)
                await asyncio.sleep(3)  # a look that was under way, and the next, may find what came before
                assert len(postgresql.progress) <= told + 2, "what stands still is no progress"
                told = len(postgresql.progress)
                os.kill(pid, signal.SIGCONT)
            await until(lambda: any("recovering 0000" in each for each in postgresql.progress[told:]))
        await restoring

    asyncio.run(stop_halfway())
    assert postgresql.query("SELECT count(*) FROM t") == "300000"


def test_it_is_removed_within_its_limit_whatever_it_is_doing(postgresql: Postgresql) -> None:
    for hold in ("stopped", "archive", "query"):
        if hold == "archive":
            postgresql.configure("archive_mode = on\narchive_command = 'sleep 600'")
        postgresql.restore()
        clients = [
            postgresql.client("SELECT pg_sleep(600)"),
            postgresql.client("BEGIN; SELECT pg_sleep(600)"),
        ]
        postgresql.query("CREATE TABLE IF NOT EXISTS t (n int); SELECT pg_switch_wal()")
        if hold == "stopped":
            postgresql.send(signal.SIGSTOP)
        began = time.monotonic()
        asyncio.run(postgresql.kit(SOON, fast_within_ms=1_000).remove())
        assert time.monotonic() - began < SOON.remove_ms / 1_000, hold
        assert postgresql.processes() == []
        for client in clients:
            client.communicate(timeout=10)


def test_a_server_that_ends_while_it_starts_gives_its_last_words(postgresql: Postgresql) -> None:
    (postgresql.data / "global/pg_control").write_bytes(b"")
    with pytest.raises(KitError, match=r"pg_control"):
        postgresql.restore()


def test_validate_finds_what_would_lose_data_and_what_starts_it_twice(postgresql: Postgresql) -> None:
    assert asyncio.run(postgresql.kit().validate()) == []
    postgresql.configure("fsync = off\nsynchronous_commit = no\narchive_mode = on\narchive_command = 'true'")
    postgresql.data.chmod(0o755)
    found = asyncio.run(postgresql.kit().validate())
    assert [(each.problem.partition(" ")[0], each.note) for each in found] == [
        ("others", False),
        ("fsync", False),
        ("synchronous_commit", False),
        ("archive_command", True),
    ]


def test_a_lock_of_its_socket_that_a_crash_left_empty_does_not_keep_it_from_starting(
    postgresql: Postgresql,
) -> None:
    postgresql.restore()
    (lock,) = (postgresql.folder / "run").glob(".s.PGSQL.*.lock")
    postgresql.crash()
    lock.write_text("")
    postgresql.restore()
    assert postgresql.query("SELECT 1") == "1"


def test_a_slip_in_its_configuration_is_told_as_the_servers_own_complaint(postgresql: Postgresql) -> None:
    postgresql.configure("shared_bufers = 1GB")
    with pytest.raises(KitError, match=r'/postgres exited with 1: .*"shared_bufers"'):
        postgresql.restore()


def test_what_follows_another_server_is_not_started(postgresql: Postgresql) -> None:
    (postgresql.data / "standby.signal").touch()
    with pytest.raises(KitError, match=r"delete standby.signal"):
        postgresql.restore()


def test_a_server_that_was_started_as_postmaster_is_known_and_stopped(postgresql: Postgresql) -> None:
    """As by RHEL's unit. Else it would go on after a remove, and lose its lock to a restore."""
    (postgresql.folder / "postmaster").symlink_to(postgresql.programs / "postgres")
    make_folder(postgresql.folder / "run", postgresql.user)
    command = (*as_user(postgresql.user), postgresql.folder / "postmaster", "-D", postgresql.data)
    with subprocess.Popen(command, cwd="/") as server:
        try:
            wait_until(lambda: postgresql.query("SELECT 1") == "1")
            postgresql.restore()
            assert server.pid in postgresql.processes()
            postgresql.remove()
            assert server.wait(10) == 0
        finally:
            server.send_signal(signal.SIGQUIT)


def test_an_earlier_version_gets_the_folder_for_its_statistics(postgresql: Postgresql) -> None:
    """A script stands for PostgreSQL 14, which this machine doesn't have."""
    wanted, program = postgresql.folder / "run/14-main.pg_stat_tmp", postgresql.folder / "postgres"
    program.write_text(f'#!/bin/sh\ncase "$*" in *"-C stats_temp_directory") echo {wanted} ;; esac\n')
    program.chmod(0o755)
    (postgresql.data / "PG_VERSION").write_text("14\n")
    with pytest.raises(KitError, match="it has ended"):
        asyncio.run(postgresql.kit(programs=postgresql.folder).restore())
    assert wanted.owner() == postgresql.user
