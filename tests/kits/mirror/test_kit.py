"""The kit's actions against an array that only remembers what was done to it, and in which order."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock
from uuid import UUID

import pytest

from agent.core.enums import Health
from agent.system.blocking import Blocking
from recovery_kits.contract import CommandFailed, KitError, NotAgreed
from recovery_kits.mirror import MirrorKit
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.sysfs import ArrayState
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.source import HUNG_MS
from tests.kits.fakes import Table
from tests.kits.mirror.kit_world import PROMOTED, RUNNING, World, member
from tests.support.waiting import on_loop


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> World:
    return World(monkeypatch, tmp_path)


@on_loop
async def test_nothing_is_written_before_it_is_agreed_that_this_copy_alone_counts(world: World) -> None:
    await world.kit.restore()
    assert world.done == PROMOTED


@on_loop
async def test_what_runs_already_is_left_as_it_is(world: World) -> None:
    world.running = RUNNING
    await world.kit.restore()
    assert world.done == []


@pytest.mark.parametrize("last", range(1, len(PROMOTED)))
@on_loop
async def test_a_promotion_that_failed_is_finished_by_the_next(world: World, last: int) -> None:
    fault = NotAgreed("no majority") if PROMOTED[last].startswith("agreed") else OSError(5, "it broke")
    world.fails = {PROMOTED[last]: fault}
    with pytest.raises(KitError):
        await world.kit.restore()
    assert world.done == PROMOTED[:last]
    world.fails = {}
    await world.kit.restore()
    assert world.done[-2:] == PROMOTED[-2:]


@pytest.mark.parametrize(
    ("found", "why"),
    [
        (FoundDisk(DiskContent.BLANK), "kage mirror create m"),
        (FoundDisk(DiskContent.FOREIGN, "/dev/sdx holds xfs"), "holds xfs"),
        (FoundDisk(DiskContent.UNREADABLE, "/dev/sdx can't be read"), "can't be read"),
    ],
)
@on_loop
async def test_what_is_no_copy_is_not_promoted(world: World, found: FoundDisk, why: str) -> None:
    world.found = found
    with pytest.raises(KitError, match=why):
        await world.kit.restore()
    assert "assembled read-only" not in world.done


@pytest.mark.parametrize("action", ["restore", "recover"])
@on_loop
async def test_a_copy_that_was_dropped_is_not_promoted(world: World, action: str) -> None:
    world.in_sync = ("db-02",)
    with pytest.raises(KitError, match="lacks writes that db-02 may have"):
        await getattr(world.kit, action)()
    assert not set(world.done) & set(PROMOTED[2:])


@on_loop
async def test_a_mirror_in_use_is_not_stopped(world: World) -> None:
    world.running, world.users = RUNNING, ["mounted on /mnt/DIR1"]
    for action in (world.kit.remove, world.kit.force_remove):
        with pytest.raises(KitError, match="mounted on /mnt/DIR1"):
            await action()
    assert world.done == []


@on_loop
async def test_removing_needs_no_other_node(world: World) -> None:
    world.running = RUNNING
    world.hangs_until.clear()  # until the links are cut
    await world.kit.remove()
    assert world.done == ["disconnected", "stopped", "disconnected"]
    await world.kit.remove()
    assert world.done[3:] == ["disconnected"]


@on_loop
async def test_a_copy_that_did_not_get_everything_counts_no_more_when_the_mirror_is_removed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def drained(_node: str) -> bool:
        return False

    unsent = world.kit._unsent
    monkeypatch.setattr(unsent, "drained", drained)
    world.fails = {"agreed on db-01": NotAgreed("no majority")}
    with pytest.raises(KitError, match="no majority"):
        await world.kit.remove()
    assert "db-02" not in unsent  # another try comes to the same
    world.fails = {}
    await world.kit.remove()
    assert world.done[-1] == "agreed on db-01"
    assert "db-02" in unsent


@pytest.mark.parametrize(
    ("state", "why"),
    [
        (None, "doesn't run"),
        (replace(RUNNING, state="inactive"), "doesn't run"),
        (replace(RUNNING, state="readonly"), "read-only"),
        (replace(RUNNING, members=(member("nbd0"),)), "has failed"),
        (replace(RUNNING, members=(member("sdx", faulty=True, in_sync=False),)), "has failed"),
        (replace(RUNNING, members=(member("sdx", bad_blocks=True),)), "couldn't be written"),
    ],
)
@on_loop
async def test_a_mirror_without_this_nodes_disk_has_failed(
    world: World, state: ArrayState | None, why: str
) -> None:
    world.running = state
    check = await world.kit.quick_check()
    assert check.health is Health.FAILED
    assert why in check.why


@on_loop
async def test_a_disk_that_hangs_has_failed_and_is_not_repaired_here(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Hanging:
        disk_stalled_ms = HUNG_MS

    world.running = RUNNING
    assert (await world.kit.quick_check()).health is Health.OK
    monkeypatch.setattr(world.kit._controls, "source", Hanging())
    assert "has answered nothing for 10 s" in (await world.kit.quick_check()).why
    with pytest.raises(KitError, match="another node's copy must take over"):
        await world.kit.recover()
    assert world.done == []


@on_loop
async def test_a_disk_that_is_slow_is_told_and_moves_nothing(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow:
        disk_stalled_ms = 0
        state, resync_limit = RUNNING, 0
        disk_slow, targets_slow, differ = "", "db-02 takes 800 ms for an answer", ""

        def bitmap_details(self) -> None:
            return None

        def details(self) -> list[object]:
            return []

    world.running = RUNNING
    monkeypatch.setattr(world.kit._controls, "source", slow := Slow())
    check = await world.kit.quick_check()
    assert (check.health, check.why) == (Health.UNKNOWN, slow.targets_slow)
    assert world.kit.details()["disk"]["state"] == "ok"
    slow.disk_slow = "/dev/sdx takes 900 ms for an answer"
    check = await world.kit.quick_check()
    assert (check.health, check.why) == (Health.UNKNOWN, slow.disk_slow)
    told = {"path": "/dev/sdx", "size_bytes": None, "state": "slow", "why": slow.disk_slow}
    told |= {"converted": False, "filesystem": ""}
    assert world.kit.details()["disk"] == told


@on_loop
async def test_who_keeps_a_mirror_from_being_stopped_is_told_until_that_has_ended(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world.kit._controls, "source", object())  # attended before anybody knew better
    world.running, world.users = RUNNING, ["mounted on /run/by-hand"]
    with pytest.raises(KitError, match="in use"):
        await world.kit.remove()
    told = "/dev/md/m is in use: mounted on /run/by-hand; stop that, then: kage recover m"
    assert world.kit._disk_details()["why"] == told
    world.users = []
    await world.kit.remove()
    assert world.kit.details()["disk"]["why"] == ""


@on_loop
async def test_a_disk_that_hangs_never_hides_the_arrays_state(tmp_path: Path) -> None:
    """Whatever waits for the disk: were it told by the same threads, a hung disk would be "unknown"."""
    let_go = threading.Event()
    blocking = Blocking("disk", limit_s=0.01, most=2)
    array = Array("/dev/md/m", UUID(int=1), "/dev/sdx", run=Table(), blocking=blocking, sys_block=tmp_path)
    try:
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await blocking.do(let_go.wait)
        assert await array.state() is None
    finally:
        let_go.set()


@pytest.mark.parametrize("refusals", [3, 1_000])
@on_loop
async def test_a_stop_waits_for_udev_to_close_the_array_and_not_for_ever(
    monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    calls = list[tuple[str, ...]]()

    async def mdadm(*argv: str, **_: object) -> str:
        calls.append(argv)
        if len(calls) <= refusals:
            raise CommandFailed(argv, 1, "failed to stop array /dev/md127: Device or resource busy")
        return ""

    async def state() -> SimpleNamespace:
        return SimpleNamespace(name="md127")

    array = Array("/dev/md/m", UUID(int=1), "/dev/sdx", run=mdadm, blocking=Blocking("disk", limit_s=1))
    monkeypatch.setattr(array, "state", state)
    monkeypatch.setattr("recovery_kits.mirror.md.array._BUSY_PAUSE_S", 0)
    if refusals == 3:
        await array.stop()
        assert calls == [("mdadm", "--stop", "/dev/md127")] * 4
    else:
        with pytest.raises(CommandFailed, match="busy"):
            await array.stop()


def test_mode_async_tells_what_a_lost_source_may_cost_and_mode_sync_costs_nothing() -> None:
    disk = Path("/dev/sdx")
    behind = MirrorParameters(disk=disk, mode="async", lag_most_bytes=1 << 20, lag_within_ms=1_500)
    assert MirrorKit.may_lose(MirrorParameters(disk=disk)) == ""
    assert MirrorKit.may_lose(behind) == (
        "what was answered last is lost: at most 1048576 bytes, written within 1.5 s"
    )


@on_loop
async def test_failed_inspection_is_logged_and_withdraw_cancels_a_running_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    mirror, logged = World(monkeypatch, tmp_path).kit, list[str]()
    monkeypatch.setattr(mirror, "tools", replace(mirror.tools, log=logged.append))
    monkeypatch.setattr(mirror, "_mapping", AsyncMock())
    monkeypatch.setattr(mirror._target, "inspect", AsyncMock(side_effect=OSError("no answer")))
    await mirror._inspect_disk()
    assert logged == ["/dev/sdx could not be inspected: no answer"]
    monkeypatch.setattr(mirror._target, "inspect", asyncio.Event().wait)
    await mirror.quick_check()
    inspection = mirror._inspection
    assert inspection is not None
    await mirror.withdraw()
    await asyncio.wait({inspection}, timeout=5)
    assert inspection.cancelled()
