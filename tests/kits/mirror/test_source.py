"""Tests for the mirror's source role when sysfs does not respond, and when a leg belongs to a removed
node.
"""

import asyncio
import errno
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from recovery_kits.contract import Tools
from recovery_kits.mirror import source
from recovery_kits.mirror.md.sysfs import ArrayState
from recovery_kits.mirror.nbd import devices
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.replication.leg_policy import MemberStatus
from recovery_kits.mirror.source import Source
from recovery_kits.testing import NoAws
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.controller_harness import SPEC, FakeLeftover, FakeUnsent
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.kits.mirror.voters import Voters
from tests.support.waiting import on_loop, until

HUNG = "/dev/md/dir1 in sysfs did not respond within 10 s"


class FakeArray:
    """A fake md array that is not running. While `hangs` is set, reading its state times out."""

    def __init__(self) -> None:
        self.hangs, self.polls = True, 0

    async def state(self) -> None:
        self.polls += 1
        if self.hangs:
            raise OSError(errno.ETIMEDOUT, HUNG)

    async def wait_for_polls(self, times: int) -> None:
        """Wait until the array's state has been polled `times` more times."""
        enough = self.polls + times
        await until(lambda: self.polls >= enough)


@on_loop
async def test_sysfs_timeout_is_logged_once_per_outage() -> None:
    said = list[str]()
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), log=said.append)  # type: ignore[arg-type]
    array, unused = FakeArray(), SimpleNamespace()
    looking = Source(
        SPEC,
        array,
        tools,
        settings=unused,
        replica=unused,
        read_local=unused,
        resync_limit=0,
        relays=unused,
        unsent=unused,
        leftover=unused,
    )  # type: ignore[arg-type]
    watching = asyncio.ensure_future(looking._poll_state(0.001))
    for times in (1, 2):
        array.hangs = True
        await array.wait_for_polls(5)
        assert len(said) == times, said
        assert HUNG in said[-1]
        array.hangs = False
        await array.wait_for_polls(2)
    watching.cancel()


@pytest.mark.parametrize("status", list(MemberStatus))
@on_loop
async def test_long_stall_of_attached_leg_is_write_stall(status) -> None:
    conditions, array, unused = Mock(), FakeArray(), SimpleNamespace()
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), conditions=conditions)
    others = dict.fromkeys(("settings", "replica", "read_local", "relays", "unsent", "leftover"), unused)
    mirror = Source(SPEC, array, tools, resync_limit=0, **others)
    leg, polling = mirror.controllers["db-02"], asyncio.ensure_future(mirror._poll_state(0.001))
    leg.member, leg._health.stalled_ms = status, 11_999
    await array.wait_for_polls(2)
    assert not conditions.set.called
    leg._health.stalled_ms = 12_000
    await array.wait_for_polls(2)
    assert conditions.set.called == (status in {MemberStatus.IN_SYNC, MemberStatus.COPYING})
    conditions.reset_mock()
    leg._health.stalled_ms = 0
    await array.wait_for_polls(2)
    assert conditions.clear.call_args.args[0] == "writes-stalled"
    polling.cancel()


@pytest.mark.parametrize("stays_stopped", [False, True])
@on_loop
async def test_last_generation_delays_no_move_and_fails_no_stop(monkeypatch, stays_stopped):
    log = []
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), log=log.append)
    others = dict.fromkeys(
        ("settings", "replica", "read_local", "relays", "unsent", "leftover"), SimpleNamespace()
    )
    array = FakeArray()
    array.hangs = False
    mirror = Source(SPEC, array, tools, resync_limit=0, **others)
    mirror.generations = SimpleNamespace(request_if_written=AsyncMock(), poll=asyncio.Event().wait)
    monkeypatch.setattr(source, "find_generations", lambda _: Mock(stays_stopped=lambda: stays_stopped))
    monkeypatch.setattr(source, "_LAST_GENERATION_TIMEOUT_S", 0.05)
    await mirror.write_last_generation()
    assert log == (["cannot write the replicas' last generation: timed out"] if stays_stopped else [])


class Kernel:
    """A fake md array with db-02's leg on nbd0, next to another mirror's nbd1. `actions` lists the
    operations.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, block: Path) -> None:
        self.actions, self.polls = list[str](), 0
        self._members, self._block = [member("sdx"), member("nbd0", slot=1)], block
        for device, identifier in (("nbd0", SPEC.identifier("db-02")), ("nbd1", "kagemusha/other/db-03")):
            (block / device).mkdir()
            (block / device / "backend").write_text(f"{identifier}\n")
        monkeypatch.setattr(devices, "_BLOCK_DEVICES", block)
        monkeypatch.setattr(devices, "disconnect", self._disconnect)
        monkeypatch.setattr(devices.DeadLinkListener, "listen", self._listen)

    async def state(self) -> ArrayState:
        self.polls += 1
        return replace(RUNNING, members=tuple(self._members), chunk_bytes=65536)

    async def traffic(self) -> None:
        raise TimeoutError

    async def fail(self, device: str) -> None:
        self.actions.append(f"fail {device}")

    async def remove(self, device: str) -> None:
        self.actions.append(f"remove {device}")
        self._members.pop()
        (self._block / device / "backend").unlink()

    async def set_raid_disks(self, legs: int) -> None:
        self.actions.append(f"room for {legs}")

    async def _disconnect(self, index: int) -> None:
        self.actions.append(f"disconnect nbd{index}")

    async def _listen(self) -> object:
        return nullcontext(SimpleNamespace(next=asyncio.Event().wait))

    async def _nothing(self, *_: object, **_options: object) -> None:
        pass

    thaw = refuse_discards = require_stable_writes = set_speed_limit = _nothing
    check_superblock = save_if_due = _nothing


@pytest.mark.parametrize("blocks_settings", [False, True])
@on_loop
async def test_leg_of_removed_node_is_detached_after_voters_agree(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, blocks_settings: bool
) -> None:
    monkeypatch.setattr(source, "POLL_INTERVAL_S", 0.001)
    kernel, voters = Kernel(monkeypatch, tmp_path), Voters()
    if blocks_settings:  # md holds its lock while it waits for a hung leg.
        monkeypatch.setattr(kernel, "thaw", asyncio.Event().wait)
    voters.agreed.append(frozenset({"db-01", "db-02"}))
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), replicas=voters)  # type: ignore[arg-type]
    alone = Source(
        replace(SPEC, peers={}, tls=False),
        kernel,
        tools,
        settings=OperatorSettings(tmp_path / "settings.json"),
        replica=kernel,
        read_local=AsyncMock(return_value=SimpleNamespace(blank_space=None)),
        resync_limit=0,
        relays=None,
        unsent=FakeUnsent({}),
        leftover=FakeLeftover(),
    )  # type: ignore[arg-type]
    attending = asyncio.ensure_future(alone.attend())
    await until(lambda: kernel.polls > 10)
    assert (voters.requested, kernel.actions) == ([{"db-01"}], [])
    voters.open.set()
    await until(lambda: "room for 1" in kernel.actions)
    assert kernel.actions == ["fail nbd0", "disconnect nbd0", "remove nbd0", "room for 1"]
    attending.cancel()


@pytest.mark.parametrize("is_pending", [False, True])
@on_loop
async def test_array_with_a_leftover_recording_stays_frozen_and_keeps_its_extra_slot(is_pending):
    array, leftover = AsyncMock(), FakeLeftover()
    leftover.is_pending = is_pending
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws())
    others = dict.fromkeys(("settings", "replica", "read_local", "relays", "unsent"), SimpleNamespace())
    mirror = Source(SPEC, array, tools, resync_limit=0, leftover=leftover, **others)
    mirror.apply_resync_limit = AsyncMock()
    await mirror._configure_array()
    assert (array.thaw.called, array.set_raid_disks.called) == (not is_pending, not is_pending)
