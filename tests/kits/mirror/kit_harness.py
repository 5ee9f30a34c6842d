"""Test harness that runs a `MirrorKit` against a fake md array, and sample array states."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from agent.core import enums
from recovery_kits.contract import Site, Tools
from recovery_kits.mirror import MirrorKit, kit
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.md.sysfs import ArrayState, InFlight, MemberState
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.replication.link import Link
from recovery_kits.testing import NoAws
from tests.kits.fakes import ScriptedRunner

IDLE = InFlight(0, 0)
NODES = {"db-01": ("10.0.3.4",), "db-02": ("10.0.6.4",)}


def member(name: str, **overrides: Any) -> MemberState:
    healthy: dict[str, Any] = {
        "slot": 0,
        "in_sync": True,
        "faulty": False,
        "write_mostly": False,
        "errors": 0,
        "bad_blocks": False,
        "in_flight": IDLE,
    }
    return MemberState(name=name, **{**healthy, **overrides})


RUNNING = ArrayState(
    name="md127",
    uuid=UUID(int=1),
    state="clean",
    raid_disks=2,
    degraded=1,
    sync_action="idle",
    sync_done_bytes=None,
    sync_total_bytes=None,
    sync_bytes_per_s=None,
    mismatch_bytes=0,
    last_sync_action="idle",
    size_bytes=1 << 30,
    in_flight=IDLE,
    members=(member("sdx"),),
)


class World:
    """A `MirrorKit` under test. This object acts as the kit's md array.

    `actions` lists, in order, the kit's operations on the array, the disk server, the links and the voters.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
        self.actions: list[str] = []
        self.running: ArrayState | None = None
        self.users: list[str] = []
        self.in_sync: tuple[str, ...] = ("db-01", "db-02")
        self.awaited: tuple[str, ...] = ()
        self.found = FoundDisk(DiskContent.LEG)
        self.failures: dict[str, Exception] = {}
        self.stop_unblocked = asyncio.Event()
        self.stop_unblocked.set()
        run = ScriptedRunner()
        run.respond("modprobe")
        site = Site(cluster="lab", nodes=NODES, state_dir=folder, runtime_dir=folder)
        tools = Tools(tag="m", node="db-01", run=run, aws=NoAws(), replicas=FakeReplicas(self), site=site)  # type: ignore[arg-type]
        self.kit = MirrorKit(MirrorParameters(disk=Path("/dev/sdx")), tools)
        monkeypatch.setattr(self.kit, "_array", self)
        monkeypatch.setattr(self.kit, "_classify_disk", self._classify_disk)
        monkeypatch.setattr(self.kit._target, "stop_server", self._step("server ended"))
        monkeypatch.setattr(kit, "users", lambda _name: self.users)
        monkeypatch.setattr(Link, "disconnect", lambda _link, **_: self._disconnect())

    async def state(self) -> ArrayState | None:
        return self.running

    async def assemble(self, *, read_only: bool) -> None:
        self.record("assembled read-only" if read_only else "assembled")
        self.running = replace(RUNNING, state="readonly")

    async def make_writable(self) -> None:
        self.record("writable")
        if self.running is None or not self.running.is_foreign:
            self.running = RUNNING

    async def refuse_discards(self) -> None:
        self.record("discards refused")

    async def mark_as_adopted(self) -> None:
        if self.running is not None and self.running.is_foreign:
            self.record("marked")
            self.running = RUNNING

    async def stop(self) -> None:
        await self.stop_unblocked.wait()
        self.record("stopped")
        self.running = None

    async def _disconnect(self) -> None:
        self.record("disconnected")
        self.stop_unblocked.set()

    async def _classify_disk(self) -> FoundDisk:
        return self.found

    def _step(self, action: str) -> Callable[[], Awaitable[None]]:
        async def step() -> None:
            self.record(action)

        return step

    def record(self, action: str) -> None:
        if action in self.failures:
            raise self.failures[action]
        self.actions.append(action)


class FakeReplicas:
    """A fake `Replicas` interface that records each update of the in-sync set in the `World`."""

    def __init__(self, world: World) -> None:
        self._world = world

    def in_sync(self) -> tuple[str, ...]:
        return self._world.in_sync

    async def agree(self, nodes: Collection[str]) -> None:
        self._world.record(f"agreed on {', '.join(sorted(nodes))}")

    def is_going_down(self, node: str) -> bool:
        return False

    def awaited(self) -> tuple[str, ...]:
        return self._world.awaited

    def found(self, holds: enums.Holds, as_of_s: int = 0) -> None:
        pass


PROMOTION_STEPS = ["server ended", "disconnected", "assembled read-only", "agreed on db-01", "writable"]
