"""Tests for `kage mirror grow`, which grows the array and then its filesystem if all replicas are in sync."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import KitError
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.mirror import control, mounted_filesystem, resize
from recovery_kits.mirror.control import Controls
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.leg import read_leg
from recovery_kits.mirror.md.sysfs import ArrayState
from recovery_kits.mirror.resize import Growth
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.kit_harness import RUNNING
from tests.kits.mirror.kit_harness import World as KitWorld
from tests.kits.mirror.legs import DiskLeg, Image
from tests.support.waiting import on_loop, until

MIB = 1 << 20
CHUNK_BYTES = 64 << 10
XFS_GEOMETRY = """meta-data=/dev/md127   isize=512    agcount=4, agsize=65536 blks
data     =             bsize=4096   blocks={blocks}, imaxpct=25
log      =internal log bsize=4096   blocks=16384, version=2
"""
EXT_HEADER = """Inode count:              65536
Block count:              {blocks}
Reserved block count:     13107
Block size:               4096
"""


class FakeLegController:
    """A fake `LegController` whose leg reconnects immediately, or never if `returns` is false."""

    def __init__(self, node: str, *, in_sync: bool = True, returns: bool = True) -> None:
        self.node, self.in_sync, self.must_reattach, self.last_error = node, in_sync, False, ""
        self.needs_new_connection = False
        self._returns, self.reconnects = returns, 0

    def request_new_connection(self) -> None:
        self.reconnects += 1
        if not self._returns:
            self.in_sync, self.last_error = False, "Connection refused"


class World:
    """A fake array and source for `Growth`. The array grows to `to_bytes` and reports a resync for one
    poll.
    """

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, *controllers: FakeLegController, kind: str = "xfs"
    ) -> None:
        self.controllers = {controller.node: controller for controller in controllers}
        self.to_bytes = 2 * RUNNING.size_bytes
        self.local_bytes: int | None = None  # Set if the local disk is larger than the smallest disk.
        self.states = [replace(RUNNING, chunk_bytes=CHUNK_BYTES)]
        self.filesystem_bytes = RUNNING.size_bytes
        self.actions: list[tuple[str | int, ...]] = []
        self.bitmap_lock = asyncio.Lock()
        self.equalizer = SimpleNamespace(paused=nullcontext)
        mount = Mount("9:127", "/", "/mnt/DIR1", False, kind, "/dev/md/dir1")
        monkeypatch.setattr(mounted_filesystem, "_mounted", lambda _device: mount if kind else None)
        monkeypatch.setattr(resize, "_POLL_INTERVAL_S", 0.0)
        monkeypatch.setattr(resize, "_RECONNECT_TIMEOUT_S", 0.1)
        self.growth = Growth("m", self, self, self.run)  # type: ignore[arg-type]
        self.progress: list[float] = []

    async def run(self, *argv: str, **_options: object) -> str:
        if argv[1] in {"-n", "-h"}:
            return (XFS_GEOMETRY if argv[1] == "-n" else EXT_HEADER).format(
                blocks=self.filesystem_bytes // 4096
            )
        assert self.states[0].sync_action == "idle"
        self.actions.append(argv)
        return ""

    async def state(self) -> ArrayState | None:
        return self.states.pop(0) if len(self.states) > 1 else self.states[0]

    def preferred_chunk_bytes(self, size_bytes: int) -> int:
        return size_bytes // 256

    async def run_growth(self) -> str:
        return await self.growth.grow(await self.growth.measure(), self.progress.append)

    async def local_capacity_bytes(self) -> int:
        return self.local_bytes or self.to_bytes

    async def max_size_bytes(self) -> int:
        return self.to_bytes

    async def grow(self, chunk_bytes: int) -> None:
        assert self.bitmap_lock.locked()
        self.actions.append(("grow", chunk_bytes))
        self._start_resync()

    async def resync_from(self, offset_bytes: int) -> None:
        assert self.bitmap_lock.locked()
        self.actions.append(("resync", offset_bytes))
        self._start_resync()

    async def thaw(self) -> None:
        self.states = [RUNNING]

    def _start_resync(self) -> None:
        larger = replace(RUNNING, size_bytes=self.to_bytes)
        copying = replace(larger, sync_action="resync", sync_done_bytes=MIB, sync_total_bytes=4 * MIB)
        self.states = [copying, larger]


PAIR = FakeLegController("db-02"), FakeLegController("db-03")


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        ("xfs", ("xfs_growfs", "/mnt/DIR1")),
        ("ext4", ("resize2fs", "/dev/md127")),
        ("", None),
    ],
)
@on_loop
async def test_grow_enlarges_array_and_then_filesystem(
    monkeypatch: pytest.MonkeyPatch, kind: str, call: tuple[str, ...] | None
) -> None:
    world = World(monkeypatch, *PAIR, kind=kind)
    text = await world.run_growth()
    assert world.progress == [25.0]
    assert world.actions == [("grow", world.to_bytes // 256), *([call] if call else [])]
    assert text.startswith(f"the mirror grew from {RUNNING.size_bytes} to {world.to_bytes} bytes; ")


@on_loop
async def test_grow_changes_nothing_if_only_the_source_is_larger(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, *PAIR)
    world.to_bytes, world.local_bytes = RUNNING.size_bytes, 2 * RUNNING.size_bytes
    # Simulate a partial last block group that the filesystem does not use.
    world.filesystem_bytes -= 15 * MIB
    assert "to grow it, enlarge every node's disk first" in await world.run_growth()
    assert world.actions == []


@on_loop
async def test_grow_changes_nothing_while_replica_is_out_of_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeLegController("db-02"), FakeLegController("db-03", in_sync=False))
    with pytest.raises(KitError, match="the replica on db-03 is not in sync"):
        world.growth.require_in_sync()
    world = World(monkeypatch, FakeLegController("db-02"), FakeLegController("db-03", returns=False))
    with pytest.raises(KitError, match="db-03 was not back in sync within"):
        await world.run_growth()
    assert world.actions == []


@pytest.mark.parametrize(("kind", "program"), [("xfs", "xfs_growfs"), ("ext4", "resize2fs")])
@pytest.mark.parametrize("factor", [1, 2])
@on_loop
async def test_repeated_grow_resyncs_space_past_filesystem_before_growing_it(
    monkeypatch: pytest.MonkeyPatch, kind: str, program: str, factor: int
) -> None:
    world = World(monkeypatch, *PAIR, kind=kind)
    world.to_bytes, world.filesystem_bytes = factor * RUNNING.size_bytes, 512 * MIB
    assert f"the {kind} filesystem on /mnt/DIR1 was grown" in await world.run_growth()
    assert (world.actions[-2], world.actions[-1][0]) == (("resync", 512 * MIB), program)


@on_loop
async def test_grow_thaws_an_array_that_was_left_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, controller := FakeLegController("db-02"))
    world.to_bytes, world.states = RUNNING.size_bytes, [replace(RUNNING, sync_action="frozen")]
    assert "already uses the whole disk" in await world.run_growth()
    assert (world.states, controller.reconnects) == ([RUNNING], 0)


@on_loop
async def test_grow_fails_if_resync_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resize, "_STALL_TIMEOUT_S", 0.01)
    world = World(monkeypatch, *PAIR)
    world.to_bytes, world.states = RUNNING.size_bytes, [replace(RUNNING, sync_action="resync")]
    with pytest.raises(KitError, match=r"has not advanced .*repeat the command"):
        await world.run_growth()


@on_loop
async def test_array_is_thawed_if_freezing_it_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    array = Array(
        "/dev/md/m", RUNNING.uuid, "/dev/sdx", run=ScriptedRunner(), blocking=BlockingRunner("m", timeout_s=1)
    )
    states = [replace(RUNNING, chunk_bytes=CHUNK_BYTES)]

    async def write(_attribute: str, action: str) -> None:
        states.append(replace(states[-1], sync_action=action))
        if action == "frozen":
            raise TimeoutError

    monkeypatch.setattr(array, "_read", lambda: states[-1])
    monkeypatch.setattr(array, "_write", write)
    with pytest.raises(TimeoutError):
        await array.resync_from(0)
    assert [state.sync_action for state in states] == ["idle", "frozen", "idle"]


def controls_of(world: World, monkeypatch: pytest.MonkeyPatch, folder: Path) -> Controls:
    """Return the controls of a kit whose mirror is `world`."""
    controls = KitWorld(monkeypatch, folder).kit._controls
    controls.source = world  # type: ignore[assignment]
    monkeypatch.setattr(control, "Growth", lambda *_arguments: world.growth)
    monkeypatch.setattr(control, "_CHECK_WAIT_S", 30.0)
    return controls


@pytest.mark.parametrize("kind", ["xfs", "ext4", ""])
@on_loop
async def test_grow_without_unused_space_returns_immediately_and_detaches_no_leg(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    world = World(monkeypatch, controller := FakeLegController("db-02"), kind=kind)
    world.to_bytes = RUNNING.size_bytes + 4096  # mdadm does not use such a remainder
    world.filesystem_bytes -= 15 * MIB
    controls = controls_of(world, monkeypatch, tmp_path)
    answer = await controls.execute("grow", {})
    assert answer.startswith("the mirror already uses the whole disk")
    await until(lambda: not controls.jobs.running)
    assert controls.jobs.details() == {"verb": "grow", "state": "done", "percent": None, "text": answer}
    assert (controller.reconnects, world.actions) == (0, [])


@on_loop
async def test_second_grow_is_refused_because_the_first_is_running(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, controller := FakeLegController("db-02", returns=False))
    monkeypatch.setattr(resize, "_RECONNECT_TIMEOUT_S", 30.0)
    controls = controls_of(world, monkeypatch, tmp_path)
    assert (await controls.execute("grow", {})).endswith("kage mirror status shows the result")
    await until(lambda: not controller.in_sync)
    with pytest.raises(KitError, match="the grow job is still running"):
        await controls.execute("grow", {})
    controller.in_sync = True
    await until(lambda: not controls.jobs.running)
    assert (controller.reconnects, world.actions[-1]) == (1, ("xfs_growfs", "/mnt/DIR1"))


@on_loop
async def test_grow_reports_an_unreadable_disk_as_the_result_of_its_job(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, controller := FakeLegController("db-02"))
    monkeypatch.setattr(world, "local_capacity_bytes", AsyncMock(side_effect=OSError("no answer")))
    controls = controls_of(world, monkeypatch, tmp_path)
    await controls.execute("grow", {})
    await until(lambda: not controls.jobs.running)
    assert controls.jobs.details() == {
        "verb": "grow",
        "state": "failed",
        "percent": None,
        "text": "no answer",
    }
    assert controller.reconnects == 0


@on_loop
async def test_local_capacity_excludes_the_header_of_the_leg(monkeypatch: pytest.MonkeyPatch) -> None:
    array = Array(
        "/dev/md/m", RUNNING.uuid, "/dev/sdx", run=ScriptedRunner(), blocking=BlockingRunner("m", timeout_s=1)
    )
    leg = await read_leg(Image(DiskLeg(array=RUNNING.uuid).image()))
    monkeypatch.setattr(array, "_read_metadata", AsyncMock(return_value=leg))
    monkeypatch.setattr(array, "_device_bytes", AsyncMock(side_effect={"/dev/sdx": 100 * MIB}.get))
    assert await array.local_capacity_bytes() == 99 * MIB
