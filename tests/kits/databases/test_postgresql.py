"""Tests specific to the `postgresql` kit: orphaned backends, a hung recovery, and slow shutdowns."""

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
from recovery_kits.databases.server import make_directory
from recovery_kits.linux.users import as_user
from tests.kits.databases.servers import Postgresql
from tests.support.commands import is_process_running
from tests.support.output import raises_with_output
from tests.support.waiting import until, wait_until

SHORT_TIMEOUTS = Limits(remove_ms=20_000)


def test_restore_succeeds_despite_orphaned_backends(
    postgresql: Postgresql,
) -> None:
    postgresql.restore()
    first, *_ = (postgresql.data / "postmaster.pid").read_text().split()
    postgresql.send_signal(signal.SIGSTOP)
    os.kill(int(first), signal.SIGKILL)
    wait_until(lambda: not is_process_running(int(first)))
    postgresql.restore()
    assert postgresql.query("SELECT 1") == "1"


@contextmanager
def block_wal_segment(segment: Path) -> Iterator[Callable[[], bool]]:
    """Block any process that opens the WAL segment, using an fcntl(2) lease.

    Yield a function that returns whether a process is blocked.
    """
    with segment.open("rb") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # SIGURG is ignored by default.
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK


def test_interrupted_recovery_keeps_data_and_reports_only_real_progress(
    postgresql: Postgresql,
) -> None:
    postgresql.configure("max_wal_size = 4GB\ncheckpoint_timeout = 1h\nrecovery_init_sync_method = syncfs")
    postgresql.restore()
    postgresql.query("CREATE TABLE t AS SELECT n, repeat('x', 200) FROM generate_series(1, 300000) n")
    postgresql.crash()
    second, _, fourth, *_ = sorted(postgresql.data.glob("pg_wal/0*"))[1:]

    async def remove_halfway() -> None:
        with block_wal_segment(second) as is_reached:
            restoring = asyncio.create_task(postgresql.kit().restore())
            await until(is_reached)
            restoring.cancel()
            await asyncio.gather(restoring, return_exceptions=True)
            await postgresql.kit(SHORT_TIMEOUTS).remove()

    asyncio.run(remove_halfway())
    assert postgresql.processes() == []

    async def stop_halfway() -> None:
        with block_wal_segment(fourth):
            with block_wal_segment(second) as is_reached:
                restoring = asyncio.create_task(postgresql.kit().restore())
                await until(is_reached)
                pid = postgresql.recovery_pid()
                assert pid
                # A process that waits for a lease uses CPU time, because the kernel polls.
                os.kill(pid, signal.SIGSTOP)
                told = len(postgresql.progress)
                await asyncio.sleep(3)  # A poll in flight and the next one may still report earlier progress.
                assert len(postgresql.progress) <= told + 2, "what stands still is no progress"
                told = len(postgresql.progress)
                os.kill(pid, signal.SIGCONT)
            await until(lambda: any("recovering 0000" in each for each in postgresql.progress[told:]))
        await restoring

    asyncio.run(stop_halfway())
    assert postgresql.query("SELECT count(*) FROM t") == "300000"


def test_remove_stops_busy_or_hung_server_within_timeout(postgresql: Postgresql) -> None:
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
            postgresql.send_signal(signal.SIGSTOP)
        began = time.monotonic()
        asyncio.run(postgresql.kit(SHORT_TIMEOUTS, fast_within_ms=1_000).remove())
        assert time.monotonic() - began < SHORT_TIMEOUTS.remove_ms / 1_000, hold
        assert postgresql.processes() == []
        for client in clients:
            client.communicate(timeout=10)


def test_restore_reports_log_of_server_that_exits_during_startup(postgresql: Postgresql) -> None:
    (postgresql.data / "global/pg_control").write_bytes(b"")
    with raises_with_output(KitError, "pg_control"):
        postgresql.restore()


def test_validate_reports_unsafe_permissions_and_settings(postgresql: Postgresql) -> None:
    assert asyncio.run(postgresql.kit().validate()) == []
    postgresql.configure("fsync = off\nsynchronous_commit = no\narchive_mode = on\narchive_command = 'true'")
    postgresql.data.chmod(0o755)
    found = asyncio.run(postgresql.kit().validate())
    assert [(each.problem.partition(" ")[0], each.note) for each in found] == [
        ("other", False),
        ("fsync", False),
        ("synchronous_commit", False),
        ("archive_command", True),
    ]


def test_restore_succeeds_despite_empty_socket_lock_file(
    postgresql: Postgresql,
) -> None:
    postgresql.restore()
    (lock,) = (postgresql.folder / "run").glob(".s.PGSQL.*.lock")
    postgresql.crash()
    lock.write_text("")
    postgresql.restore()
    assert postgresql.query("SELECT 1") == "1"


def test_restore_reports_server_error_for_misspelled_setting(postgresql: Postgresql) -> None:
    postgresql.configure("shared_bufers = 1GB")
    with raises_with_output(KitError, '"shared_bufers"', match="/postgres exited with code 1"):
        postgresql.restore()


def test_restore_rejects_data_with_standby_signal(postgresql: Postgresql) -> None:
    (postgresql.data / "standby.signal").touch()
    with pytest.raises(KitError, match=r"Delete standby.signal"):
        postgresql.restore()


def test_server_started_as_postmaster_is_detected_and_stopped(postgresql: Postgresql) -> None:
    """RHEL's unit uses this name. An undetected server would survive a remove and lose its lock to a
    restore.
    """
    (postgresql.folder / "postmaster").symlink_to(postgresql.programs / "postgres")
    make_directory(postgresql.folder / "run", postgresql.user)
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


def test_restore_creates_stats_temp_directory_for_version_14(postgresql: Postgresql) -> None:
    """A script stands in for PostgreSQL 14, which is not installed on the test host."""
    wanted, program = postgresql.folder / "run/14-main.pg_stat_tmp", postgresql.folder / "postgres"
    program.write_text(f'#!/bin/sh\ncase "$*" in *"-C stats_temp_directory") echo {wanted} ;; esac\n')
    program.chmod(0o755)
    (postgresql.data / "PG_VERSION").write_text("14\n")
    with pytest.raises(KitError, match="exited without output"):
        asyncio.run(postgresql.kit(programs=postgresql.folder).restore())
    assert wanted.owner() == postgresql.user
