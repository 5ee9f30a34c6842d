"""Extends the controller's harness with planned reconnections and a writable target."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace

from recovery_kits.mirror.md.generation import MARK_AT, encode_mark
from recovery_kits.mirror.replication.leg_policy import AgreedStatus
from tests.kits.mirror.controller_harness import SPEC, FakeSession, World
from tests.kits.mirror.legs import DiskLeg

DETACHED = ["fail nbd0", "disconnect", "remove nbd0"]


def with_mark(leg, mark):
    """Return the image of `leg` with the generation mark `mark`."""
    image, sector = leg.image(), encode_mark(mark)
    return image[:MARK_AT] + sector + image[MARK_AT + len(sector) :]


class WritableSession(FakeSession):
    """A session whose writes change the target's disk."""

    def __init__(self, world):
        super().__init__(
            world.image,
            full=world.disk_full,
            size_bytes=world.size_bytes,
            sector_bytes=world.peer_sector_bytes,
        )
        self._world = world

    async def write(self, offset, content):
        await super().write(offset, content)
        self._world.image = self._content

    async def rewrite(self, offset, length):
        await super().rewrite(offset, length)
        self._world.now += self._world.write_ms

    def close(self):
        pass


class HandoverWorld(World):
    """A `World` whose mirror can replace a working connection."""

    is_forced = is_wrapped = False
    are_others_responsive = True
    probes = write_ms = 0  # the number of greetings that were requested, and the duration of a test write

    def __init__(self, monkeypatch, spec=SPEC, unsent=None):
        super().__init__(monkeypatch, spec, unsent)
        self.image, self.wrappers = DiskLeg().image(), self
        self.md = {}  # the fields of `ArrayState` that differ from those of an idle array
        self.context = self.controller._context = replace(
            self.controller._context,
            are_all_responsive=lambda: self.are_others_responsive and self.controller.is_responsive,
            is_forced=lambda: self.is_forced,
        )

    @property
    def may_take_over(self):
        """Return whether the voters may treat the target's replica as in sync."""
        return self.in_sync_set.agreed_status("db-02") is not AgreedStatus.NO

    def state(self):
        state = super().state()
        members = tuple(replace(leg, wrapper="dm-0" if self.is_wrapped else "") for leg in state.members)
        degraded = 2 - sum(leg.in_sync for leg in members)
        return replace(state, **{"members": members, "degraded": degraded, **self.md})

    async def open(self, *, timeout_s):
        await super().open(timeout_s=timeout_s)
        return WritableSession(self)

    async def open_address(self, address, *, timeout_s):
        self.actions.append("open")
        session, self.address = await self.open(timeout_s=timeout_s), address
        return session

    async def is_reachable(self, *, timeout_s, preferred_only=False):
        self.probes += 1
        return self.image is not None

    @contextmanager
    def replacing(self):
        self.is_replacing = True
        try:
            yield
        finally:
            self.is_replacing = False

    def without_hot_pages(self, _running, returning):
        return returning

    async def wait_until_dead(self):
        await asyncio.sleep(0)

    async def replace(self, _session):
        self.actions.append("replace")

    @asynccontextmanager
    async def held(self, leg, _limit_s):
        self.actions.append(f"hold {leg}")
        yield
