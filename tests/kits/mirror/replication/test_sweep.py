"""Tests of when a sweep starts and stops, on a directory that stands in for md's sysfs attributes."""

import asyncio
from types import SimpleNamespace

import pytest

from recovery_kits.mirror.md import array as array_module
from recovery_kits.mirror.md.sysfs import SWEEP
from recovery_kits.mirror.replication import sweep
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.md.test_sysfs import ARRAY_UUID, STARTED, add_array, array_in, write
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.support.waiting import on_loop

IDLE = {"degraded": "0", "sync_action": "idle", "resync_start": "none", "sync_min": "0"}


class Md:
    """A complete, idle array that starts a pending resync when it is thawed."""

    def __init__(self, tmp_path, monkeypatch):
        self.directory = add_array(tmp_path, "md127", ARRAY_UUID, STARTED | IDLE) / "md"
        write(self.directory / "bitmap", {"location": "+8", "chunksize": "65536"})
        self.array, self.lock, self.may_sweep = array_in(tmp_path, ScriptedRunner()), asyncio.Lock(), True
        self.release, self._monkeypatch = "6.12.117", monkeypatch
        monkeypatch.setattr(array_module, "_write", lambda path, value: self.set(path.name, value))

    def set(self, name, value):
        is_pending = value == "idle" and (self.directory / "resync_start").read_text().strip() != "none"
        (self.directory / name).write_text("resync" if is_pending else value)

    async def poll(self, times=5):
        """Let the source poll several times, and return md's action."""
        polls = iter(range(times))

        async def sleep(_seconds):
            if next(polls, None) is None:
                raise EOFError

        host = SimpleNamespace(uname=lambda: SimpleNamespace(release=self.release))
        self._monkeypatch.setattr(sweep, "os", host)
        self._monkeypatch.setattr(sweep, "asyncio", SimpleNamespace(sleep=sleep))
        try:
            await sweep.sweep_after_resyncs(self.array, self.lock, lambda: self.may_sweep, pytest.fail)
        except EOFError:
            assert not self.release.startswith("6.1.")
        return (await self.array.state()).sync_action


@pytest.fixture
def md(tmp_path, monkeypatch):
    return Md(tmp_path, monkeypatch)


@on_loop
async def test_sweep_runs_once_and_does_not_count_as_resync(md):
    assert await md.poll(2) == "idle"
    assert await md.poll() == SWEEP
    assert not (await md.array.state()).is_resyncing
    md.set("resync_start", "none")
    md.set("sync_action", "idle")
    assert await md.poll() == "idle"


@on_loop
async def test_sweep_waits_until_the_result_of_a_comparison_has_been_read(md):
    md.array.is_result_awaited = True
    assert await md.poll() == "idle"
    md.array.is_result_awaited = False
    assert await md.poll() == SWEEP


@pytest.mark.parametrize(
    ("name", "value"),
    [("degraded", "1"), ("sync_action", "check"), ("sync_action", "frozen"), ("resync_start", "4096")],
)
@on_loop
async def test_degraded_or_busy_array_is_left_alone(md, name, value):
    md.set(name, value)
    assert await md.poll() == (value if name == "sync_action" else "idle")
    assert md.array.needs_sweep


@on_loop
async def test_linux_6_1_gets_no_sweep(md):
    md.release = "6.1.0-42-cloud-amd64"
    assert await md.poll() == "idle"


@on_loop
async def test_sweep_stops_for_missing_or_departing_replica_and_starts_again(md):
    assert await md.poll() == SWEEP
    md.set("degraded", "1")
    assert await md.poll() == "idle"
    md.set("degraded", "0")
    assert await md.poll() == SWEEP
    md.may_sweep = False
    assert await md.poll() == "idle"


@on_loop
async def test_verify_replaces_sweep_but_resync_of_grow_is_never_cancelled(md):
    assert await md.poll() == SWEEP
    await md.array.verify()
    assert await md.poll() == "check"
    md.set("resync_start", "4096")
    md.set("sync_action", "resync")
    await md.array.stop_sweep()
    assert await md.poll() == "resync"


@on_virtual_loop
async def test_sweep_does_not_queue_behind_another_change_of_the_array(md):
    async with md.lock:
        assert await md.poll() == "idle"
    assert await md.poll() == SWEEP


@pytest.mark.parametrize(("release", "is_due"), [("6.1.0-42-cloud-amd64", False), ("6.12.117", True)])
def test_no_job_waits_for_a_sweep_on_a_kernel_that_gets_none(md, monkeypatch, release, is_due):
    monkeypatch.setattr(sweep, "os", SimpleNamespace(uname=lambda: SimpleNamespace(release=release)))
    assert sweep.is_sweep_due(md.array) is is_due
