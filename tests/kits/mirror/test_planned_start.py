"""Tests that a planned start attaches the targets before it returns, and that its wait is limited."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recovery_kits.contract import Tools
from recovery_kits.mirror import kit
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.replication.leg_policy import MemberStatus
from recovery_kits.mirror.source import Source
from recovery_kits.testing import NoAws
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.controller_harness import SPEC, FakeLeftover, FakeUnsent
from tests.kits.mirror.kit_harness import PROMOTION_STEPS, RUNNING, World
from tests.kits.mirror.voters import Voters
from tests.support.waiting import on_loop, until


def world_with_source(monkeypatch, tmp_path, attach):
    world = World(monkeypatch, tmp_path)
    world.source = SimpleNamespace(attach=AsyncMock(side_effect=attach), attend=AsyncMock())
    monkeypatch.setattr(world.kit, "_create_source", AsyncMock(side_effect=[world.source]))
    monkeypatch.setattr(world.kit._relays, "keep_ready", AsyncMock())
    return world


@pytest.mark.parametrize(
    ("awaited", "in_sync", "attached"),
    [
        (("db-02",), ("db-01", "db-02"), ["attached db-02"]),
        (("db-02",), ("db-01",), []),
        ((), ("db-01", "db-02"), []),
    ],
    ids=["switchover", "stale target", "failover"],
)
@on_loop
async def test_restore_attaches_only_awaited_targets_that_were_in_sync(
    monkeypatch, tmp_path, awaited, in_sync, attached
):
    world = world_with_source(
        monkeypatch, tmp_path, lambda nodes: world.record(f"attached {nodes[0]}") or nodes
    )
    world.awaited, world.in_sync = awaited, in_sync
    await world.kit.restore()
    assert world.actions == [*PROMOTION_STEPS, *attached]
    assert world.kit._relays.keep_ready.called is bool(awaited)


@on_loop
async def test_restore_does_not_wait_for_async_targets_that_need_a_full_resync(monkeypatch, tmp_path):
    world = world_with_source(monkeypatch, tmp_path, lambda nodes: nodes)
    world.kit._spec = replace(world.kit._spec, mode="async", peers={"db-02": (), "db-03": ()})
    monkeypatch.setattr(world.kit, "_unsent", AsyncMock())
    monkeypatch.setattr(world.kit, "_local_leg", AsyncMock())
    world.awaited = ("db-02",)
    await world.kit.restore()
    world.kit._unsent.require_full_resync.assert_awaited_once_with("db-02", "db-03")
    world.source.attach.assert_not_called()


@pytest.mark.parametrize("fails", [False, True])
@on_loop
async def test_restore_succeeds_if_attachment_hangs_or_fails(monkeypatch, tmp_path, fails):
    async def attach(_nodes):
        if fails:
            raise OSError("it broke")
        await asyncio.Event().wait()

    monkeypatch.setattr(kit, "_ATTACH_TIMEOUT_S", 0.01)
    world = world_with_source(monkeypatch, tmp_path, attach)
    world.awaited = ("db-02",)
    await world.kit.restore()
    await world.kit.attend()
    world.source.attach.assert_awaited_once()
    world.source.attend.assert_awaited_once()


class Leg:
    """A fake leg controller and link, which reaches the state `result` in one step."""

    def __init__(self, node, **result):
        self.node, self.link, self._result = node, self, result
        self.member, self.last_error, self.paused, self.in_sync = MemberStatus.ABSENT, "", False, False
        self.serves, self.probes, self.bytes_left, self.held_ms = True, 0, 0, 0

    async def is_reachable(self, *, timeout_s):
        self.probes += 1
        return self.serves

    async def step(self):
        assert self.serves
        vars(self).update(self._result)
        return False

    def update(self, _state):
        pass

    def details(self):
        return {"bytes_left": self.bytes_left}


def start_attaching(tmp_path, *legs):
    voters, array = Voters(), AsyncMock()
    voters.open.set()
    voters.responding = {leg.node for leg in legs}
    array.state.return_value = RUNNING
    source = Source(
        replace(SPEC, peers={leg.node: ("10.0.6.4",) for leg in legs}),
        array,
        Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), replicas=voters),
        settings=OperatorSettings(tmp_path / "settings.json"),
        replica=None,
        read_local=None,
        resync_limit=0,
        relays=None,
        unsent=FakeUnsent({}),
        leftover=FakeLeftover(),
    )
    source.controllers = {leg.node: leg for leg in legs}
    return voters, asyncio.ensure_future(asyncio.wait_for(source.attach(source.controllers), 30))


@pytest.mark.parametrize(
    ("result", "attached"),
    [
        ({"member": MemberStatus.IN_SYNC}, ["db-02"]),
        ({"member": MemberStatus.COPYING, "bytes_left": 1 << 30}, ["db-02"]),
        ({"last_error": "the disk is too small"}, []),
    ],
)
@on_loop
async def test_attach_waits_for_disk_server_but_not_for_long_resync_or_retry(tmp_path, result, attached):
    leg = Leg("db-02", **result)
    leg.serves = False
    _, attaching = start_attaching(tmp_path, leg)
    await until(lambda: leg.probes > 1)
    leg.serves = True
    assert await attaching == attached


@on_loop
async def test_attach_gives_up_only_the_target_that_stops_responding(tmp_path):
    silent, other = Leg("db-02"), Leg("db-03", member=MemberStatus.IN_SYNC)
    silent.serves = False
    voters, attaching = start_attaching(tmp_path, silent, other)
    await until(lambda: other.member is MemberStatus.IN_SYNC)
    assert not attaching.done()
    voters.responding.remove("db-02")
    assert await attaching == ["db-03"]
