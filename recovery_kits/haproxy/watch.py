"""Looks at one pool through HAProxy, and has it drain the members that are to get no new clients."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.classes import Fared, SeenClass
from recovery_kits.haproxy.classes import read as read_counts
from recovery_kits.haproxy.discovery import Finder
from recovery_kits.haproxy.limits import PoolLimits
from recovery_kits.haproxy.members import (
    MemberState,
    SeenMember,
    SeenPool,
    as_known,
    news,
    orders,
    reached,
    read,
    with_replaced,
)
from recovery_kits.haproxy.overrides import Wish, Wishes
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.requests import counts_of
from recovery_kits.haproxy.scale_in import to_drain
from recovery_kits.haproxy.weights import Weights
from recovery_kits.sdk.tools import Tools


class Drain(Wish, frozen=True, kw_only=True):
    """A member gets no new clients."""

    now: bool = False  # those that it has go elsewhere at once


class Placed(Wish, frozen=True, kw_only=True):
    """The cluster runs instances on these members, and on no others."""

    members: tuple[str, ...]
    unknown: tuple[str, ...] = ()  # of these: their workers were never heard


class PoolWatch:
    """One pool on this node. Everything raises OSError where HAProxy or the disk doesn't answer."""

    def __init__(
        self, pool: Pool, proxy: Proxy, tools: Tools, *, drains: Wishes[Drain], placed: Wishes[Placed]
    ) -> None:
        self._pool, self._proxy, self._tools = pool, proxy, tools
        self._drains, self._placed = drains, placed
        self.finder = Finder(pool, tools)
        self._seen = SeenPool()
        self._replaced: Sequence[str] = ()  # what workers from before a reload told then
        self._known = SeenPool()  # as people know it
        self._answered = set[str]()  # members that did at some time
        self._fared = Fared()
        self._classes: Sequence[SeenClass] = ()
        self._weights = Weights(pool) if pool.settings.weights == "dynamic" else None
        self._limits = PoolLimits(pool) if pool.settings.requests_at_once == "auto" else None

    async def look(self, *, tell: bool) -> None:
        """See what the members are like. `tell`: clients come here, so people hear what has changed."""
        if not await self._drain():
            return  # the pool has another name since, and HAProxy hasn't taken that up yet
        await self._adapt(time.monotonic())
        name, before, self._known = self._pool.name, self._known, as_known(self._known, self._seen)
        told = list(news(name, before, self._known))
        if self._pool.classes:
            counted = await self._proxy.order(f"show table {counts_of(self._pool)}")
            now = time.monotonic()
            self._classes = self._fared.see(self._pool, read_counts(counted), now)
            told += self._fared.news(name, self._classes, now)
        for event, text in told if tell else ():
            self._tools.tell_pool(event, text)

    async def _drain(self) -> bool:
        """Have HAProxy drain whom it should, and see what the members are like then; False: it has none."""
        name, told = self._pool.name, await self._proxy.order("show stat")
        found = read(name, told, {})  # one that is down is told too: it may come back at any moment
        drains = await asyncio.to_thread(self._drained, found.members)
        if ordered := orders(name, found, drains):
            for order in ordered:
                await self._proxy.order(order)
            told = await self._proxy.order("show stat")  # whom it sent there meanwhile
        seen = read(name, told, drains)
        if seen.members:
            self._seen, self._replaced = seen, await self._proxy.order_replaced("show stat")
        return bool(seen.members)

    async def _adapt(self, now_s: float) -> None:
        """Have members get as much as they can do."""
        told = list[str]()
        if self._weights is not None:
            told += self._weights.orders(self._seen.members, now_s)
        if self._limits is not None:
            told += self._limits.orders(self._seen, now_s)
        for order in told:
            await self._proxy.order(order)

    async def reach(self) -> Mapping[str, bool] | None:
        """Which members answer this node's checks; None: it isn't known yet."""
        return reached(self._pool.name, await self._proxy.order("show stat"))

    @property
    def members(self) -> Sequence[SeenMember]:
        """As they were seen last."""
        return with_replaced(self._pool.name, self._seen, self._replaced).members

    def details(self) -> Mapping[str, Any]:
        """As it was seen last."""
        classes = [asdict(each) for each in self._classes]
        seen = replace(self._seen, members=tuple(self.members))
        if self._weights is not None:
            seen = replace(seen, members=tuple(map(self._weights.shown, seen.members)))
        return {"pool": self._pool.name, "classes": classes, **asdict(seen)}

    async def place(self, placed: Placed) -> None:
        """Send clients to these members alone."""
        await asyncio.to_thread(self._write_down, placed)
        if await self._proxy.mark() is not None:
            await self._drain()

    def _write_down(self, placed: Placed) -> None:
        """Write it down, unless the same is there, and holds long enough."""
        known = self._placed.all().get(self._pool.name)
        assert placed.until is not None, placed
        soon = (placed.until + time.time()) / 2
        is_same = known is not None and (known.members, known.unknown) == (placed.members, placed.unknown)
        if known is None or not is_same or (known.until or 0) < soon:
            self._placed.keep(self._pool.name, placed)

    def _drained(self, members: Sequence[SeenMember]) -> Mapping[str, MemberState]:
        elsewhere = self._without_instance(members)
        asked = self._drains.all().items()
        resting = self._pool.settings.drained_at(datetime.now(UTC))
        drains: dict[str, MemberState] = dict.fromkeys([*elsewhere, *resting], "draining")
        drains |= {name: "drained" if each.now else "draining" for name, each in asked}
        leaving: dict[str, MemberState] = dict.fromkeys(
            to_drain(members, self.finder.found(), drains), "draining"
        )
        return leaving | drains

    def _without_instance(self, members: Sequence[SeenMember]) -> list[str]:
        """As whoever plans says. Where that isn't known: those that have never answered."""
        placed = self._placed.all().get(self._pool.name)
        self._answered |= {each.name for each in members if each.answers}
        silent = [each.name for each in members if each.state == "down" and each.name not in self._answered]
        if placed is None:
            return silent if self._pool.is_placed else []
        others = [each.name for each in self._pool.settings.each_member() if each.name not in placed.members]
        return [*others, *(name for name in silent if name in placed.unknown)]
