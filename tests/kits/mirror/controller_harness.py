"""Test harness that runs one `LegController` against a fake NBD link, md array and record of unsent
writes.
"""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.sysfs import ArrayState, MemberState
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.backlog import LagReport
from recovery_kits.mirror.replication.in_sync_set import InSyncSet
from recovery_kits.mirror.replication.leg_controller import LegContext, LegController
from recovery_kits.mirror.replication.leg_policy import AgreedStatus
from recovery_kits.mirror.replication.resync_queue import ResyncQueue
from recovery_kits.mirror.spec import MirrorSpec
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.kits.mirror.legs import DEVICES, DiskLeg, Image
from tests.kits.mirror.voters import Voters, reporting_to_voters

SPEC = MirrorSpec(
    tag="m",
    node="db-01",
    uuid=UUID(int=1),
    name="dir1",
    disk="/dev/sdx",
    port=10_809,
    own_addresses=("10.0.3.4",),
    peers={"db-02": ("10.0.6.4",)},
    dead_after_ms=2_000,
    runtime=Path("/nowhere"),
    slow_after_ms=500,
)
STEP_MS = 200


class FakeSession(Image):
    """A fake NBD session that reads from a disk image. If `full` is set, every write fails with a timeout."""

    description = "sync "

    def __init__(self, image: bytes, *, full: bool, size_bytes: int, sector_bytes: int) -> None:
        super().__init__(image)
        self.sector_bytes = sector_bytes
        self._full, self.size_bytes = full, size_bytes

    async def __aenter__(self) -> FakeSession:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def read(self, offset: int, length: int) -> bytes:
        return await self(offset, length)

    async def write(self, offset: int, content: bytes) -> None:
        self._content = self._content[:offset] + content + self._content[offset + len(content) :]

    async def rewrite(self, offset: int, length: int) -> None:
        await self(offset, length)
        if self._full:
            raise NbdError("10.0.6.4:10809/m", "no response within 5 s")


class FakeUnsent:
    """An in-memory fake of `UnsentWrites`, which tracks async writes that a target may lack. It logs each
    update.
    """

    def __init__(self, nodes: dict[str, Chunks | None]) -> None:
        self.nodes = nodes  # Maps each node to its unsent chunks, or to None if they are unknown.
        # By default, the relay reports that it has sent everything.
        self.lag_report: LagReport | None = LagReport(at_ms=1 << 40, lag_bytes=0, lag_ms=0)
        self.updates: list[str] = []

    def __contains__(self, node: str) -> bool:
        return node in self.nodes

    def report(self, _node: str) -> LagReport | None:
        return self.lag_report

    def create_relay_directory(self, _node: str) -> Path:
        return Path("/nowhere")

    def unsent_regions(self, node: str) -> list[tuple[int, int]] | None:
        chunks = self.nodes.get(node, Chunks())
        return None if chunks is None else [(0, 0)] * len(chunks)

    def unsent_chunks(self, node: str, _data_offset_bytes: int, _chunk_bytes: int) -> Chunks | None:
        return self.nodes.get(node, Chunks())

    async def require_full_resync(self, node: str) -> None:
        self.nodes[node] = None
        self.updates.append("everything")

    async def use_record(self, node: str, _directory: Path) -> None:
        self.nodes[node] = Chunks()
        self.updates.append("known")

    async def clear(self, node: str) -> None:
        if node in self.nodes:
            del self.nodes[node]
            self.updates.append("settled")


class FakeLeftover:
    """A fake `LeftoverRecording`, which has a recording once `membership` is set. `end` adds to `actions`."""

    def __init__(self, actions: list[str] | None = None) -> None:
        self._actions = [] if actions is None else actions
        self.membership: int | None = None
        self.is_pending = False

    def is_recorded(self, found: MemberState | None) -> bool:
        return found is not None and found.membership == self.membership

    async def end(self) -> None:
        if self.is_pending:
            self._actions.append("end recording")
            self.is_pending = False

    async def release_writes(self, _array: str) -> None:
        pass


class World:
    """A `LegController` under test. This object acts as both the controller's NBD link and its md array.

    `actions` lists the operations that the controller has performed on the link and the array.
    """

    is_replacing = False

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, spec: MirrorSpec = SPEC, unsent: FakeUnsent | None = None
    ) -> None:
        self.unsent = unsent or FakeUnsent({})
        self.actions: list[str] = []
        self.log: list[str] = []
        self.now = Instant(1_000)
        self.voters = Voters()
        self.voters.open.set()
        self.in_sync_set = InSyncSet(self.voters, self.log.append, self.log.clear)
        self.waiting, self.answered, self.busy_ms = 0, 0, 0
        self.disk_ms: int | None = 1  # The latency of the source's own disk.
        # The leg's state in md, or None if the leg is not in the array.
        self.leg: dict[str, Any] | None = {"slot": 1}
        # The target's disk as a new connection sees it, or None if connections are refused.
        self.image: bytes | None = None
        self.size_bytes = 1 << 30  # The size of the target's disk.
        self.peer_sector_bytes = 512
        self.local_leg = DiskLeg(number=0, device=DEVICES[0])
        self.index: int | None = 0
        self.dead, self.events_complete, self.address = False, True, "10.0.6.4"
        self.preferred_address = self.address
        self.disconnected = asyncio.Event()
        self.fail_hangs = self.unresponsive = self.disk_full = self.has_short_timeout = False
        self.bitmap_failures = 0  # The number of times that writing the leg's bitmap will still fail.
        self.queue = ResyncQueue()
        self.chunks: Chunks | None = None  # The chunks that were passed to the most recent `re_add`.
        self.marked = Chunks()  # The chunks that were passed to `mark_missing`.
        self.renewals = 0  # The number of times that the bitmap was replaced.
        self.leftover = FakeLeftover(self.actions)
        context = LegContext(
            spec=spec,
            array=self,  # type: ignore[arg-type]
            in_sync_set=self.in_sync_set,
            read_local=self._read_local_leg,
            add_lock=asyncio.Lock(),
            queue=self.queue,
            unsent=self.unsent,  # type: ignore[arg-type]
            clock_ms=lambda: self.now,
            log=self.log.append,
            local_latency_ms=lambda: self.disk_ms,
            relays=None,  # type: ignore[arg-type]
            leftover=self.leftover,  # type: ignore[arg-type]
        )
        self.controller = LegController("db-02", context)
        monkeypatch.setattr(self.controller, "link", self)

    @property
    def device(self) -> str:
        return "" if self.index is None else f"nbd{self.index}"

    def find_device(self) -> None:
        pass

    def io_counters(self) -> IoCounters:
        return IoCounters(self.waiting, self.answered, self.busy_ms)

    async def open(self, *, timeout_s: float) -> FakeSession:
        if self.image is None:
            raise NbdError("10.0.6.4:10809/m", "Connection refused")
        return FakeSession(
            self.image, full=self.disk_full, size_bytes=self.size_bytes, sector_bytes=self.peer_sector_bytes
        )

    async def open_next_address(self, *, timeout_s: float) -> FakeSession:
        return await self.open(timeout_s=timeout_s)

    async def connect(self, _session: object) -> None:
        self.index, self.dead = 0, False
        self.actions.append("connect")

    async def reconnect(self, _session: object) -> None:
        self.dead, self.events_complete = False, True
        self.actions.append("reconnect")

    async def apply_timeouts(self, *, going_down: bool = False) -> None:
        self.has_short_timeout = going_down

    def probe(self) -> None:
        self.answered += not self.unresponsive

    async def disconnect(self) -> None:
        self.actions.append("disconnect")
        self.disconnected.set()

    async def fail(self, device: str) -> None:
        if self.fail_hangs:
            await self.disconnected.wait()
        self.actions.append(f"fail {device}")

    async def remove(self, device: str) -> None:
        self.actions.append(f"remove {device}")
        self.leg = self.index = None

    async def renew_bitmap(self) -> None:
        self.renewals += 1

    async def mark_missing(self, chunks: Chunks) -> None:
        self.marked |= chunks

    async def add(self, device: str) -> MemberState:
        return self._join(f"add {device}")

    async def re_add(self, device: str, chunks: Chunks) -> MemberState:
        self.chunks = chunks
        return self._join(f"re-add {device}")

    def _join(self, action: str) -> MemberState:
        self.actions.append(action)
        self.leg = {"slot": 1, "in_sync": False}
        return member(self.device, **self.leg)

    async def sector_bytes(self) -> int:
        return 512

    async def read_member(self, _device: str) -> Leg:
        leg = await read_leg(Image(self.image or b""))
        if not isinstance(leg, Leg):
            raise OSError(errno.EIO, leg.problem)
        return leg

    async def set_raid_disks(self, legs: int) -> None:
        assert legs == 2

    async def ensure_bitmap_written(self, device: str) -> None:
        if self.bitmap_failures:
            self.bitmap_failures -= 1
            raise OSError(errno.EIO, f"the bitmap on {device} does not yet mark 3 chunks")

    async def _read_local_leg(self) -> Leg:
        leg = await read_leg(Image(self.local_leg.image()))
        assert isinstance(leg, Leg)
        return leg

    def state(self) -> ArrayState:
        others = () if self.leg is None else (member(self.device, **self.leg),)
        return replace(RUNNING, members=(member("sdx"), *others))

    async def run_steps(self, steps: int) -> None:
        """Run `steps` iterations of the source's loop: poll the leg, step the controller, update the in-sync
        set.
        """
        for _ in range(steps):
            self.now = Instant(self.now + STEP_MS)
            self.controller.update(self.state())
            await self.controller.step()
            self.in_sync_set.propose({"db-01", "db-02"} if self.controller.in_sync else {"db-01"})
            for _ in range(10):
                await asyncio.sleep(0)  # Let the task that reports to the voters run.


@asynccontextmanager
async def healthy(world: World) -> AsyncIterator[None]:
    """Report to the voters during the block, starting with a leg that is in sync and in the agreed in-sync
    set.
    """
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(3)
        assert world.in_sync_set.agreed_status("db-02") is AgreedStatus.YES
        yield
