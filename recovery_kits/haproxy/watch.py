"""Monitors one pool through HAProxy, and drains the backends that should receive no new clients."""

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
    """An operator's override that stops new clients from being sent to a backend."""

    now: bool = False  # If True, the backend's existing clients are also moved to other backends immediately.


class Placed(Wish, frozen=True, kw_only=True):
    """The backends of a managed pool on which the cluster runs instances. All other backends are drained."""

    members: tuple[str, ...]
    unknown: tuple[str, ...] = ()  # The subset of `members` whose worker nodes have not reported yet.


class PoolWatch:
    """Polls one pool in this node's HAProxy, applies drains, weights and limits, and emits the pool's events.

    Methods raise OSError if HAProxy is unreachable or a state file cannot be accessed.
    """

    def __init__(
        self, pool: Pool, proxy: Proxy, tools: Tools, *, drains: Wishes[Drain], placed: Wishes[Placed]
    ) -> None:
        self._pool, self._proxy, self._tools = pool, proxy, tools
        self._drains, self._placed = drains, placed
        self.finder = Finder(pool, tools)
        self._seen = SeenPool()
        self._replaced: Sequence[str] = ()  # The `show stat` outputs of HAProxy's old worker processes.
        self._known = SeenPool()  # The pool's state as of the last computed events.
        self._answered = set[str]()  # The backends that have passed a health check at least once.
        self._fared = Fared()
        self._classes: Sequence[SeenClass] = ()
        self._weights = Weights(pool) if pool.settings.weights == "dynamic" else None
        self._limits = PoolLimits(pool) if pool.settings.requests_at_once == "auto" else None

    async def look(self, *, tell: bool) -> None:
        """Poll the pool, and apply drains, dynamic weights and concurrency limits to HAProxy.

        If `emit_events` is true, also emit events for changes in the health of backends and request classes.
        """
        if not await self._drain():
            return  # The pool was renamed, and HAProxy has not loaded the new configuration yet.
        await self._adapt(time.monotonic())
        name, previous, self._known = self._pool.name, self._known, as_known(self._known, self._seen)
        events = list(news(name, previous, self._known))
        if self._pool.classes:
            table_output = await self._proxy.order(f"show table {counts_of(self._pool)}")
            now = time.monotonic()
            self._classes = self._fared.see(self._pool, read_counts(table_output), now)
            events += self._fared.news(name, self._classes, now)
        for event, text in events if tell else ():
            self._tools.tell_pool(event, text)

    async def _drain(self) -> bool:
        """Apply the desired drains to HAProxy, and store the pool's resulting statistics.

        Return False if HAProxy has no backends for the pool.
        """
        name, output = self._pool.name, await self._proxy.order("show stat")
        # Pass no drains, so that a backend that is down gets a drain command too. It may recover at any time.
        before_drain = read(name, output, {})
        drains = await asyncio.to_thread(self._drained, before_drain.members)
        if commands := orders(name, before_drain, drains):
            for command in commands:
                await self._proxy.order(command)
            output = await self._proxy.order("show stat")  # Include requests that arrived before the drain.
        stats = read(name, output, drains)
        if stats.members:
            self._seen, self._replaced = stats, await self._proxy.order_replaced("show stat")
        return bool(stats.members)

    async def _adapt(self, now_s: float) -> None:
        """Adjust the backends' dynamic weights and concurrency limits in HAProxy, if the pool uses them."""
        commands = list[str]()
        if self._weights is not None:
            commands += self._weights.orders(self._seen.members, now_s)
        if self._limits is not None:
            commands += self._limits.orders(self._seen, now_s)
        for command in commands:
            await self._proxy.order(command)

    async def reach(self) -> Mapping[str, bool] | None:
        """Return whether each backend passed its last health check, or None if that is not known yet."""
        return reached(self._pool.name, await self._proxy.order("show stat"))

    @property
    def members(self) -> Sequence[SeenMember]:
        """Return the backends' statistics from the last poll, including old HAProxy processes' requests."""
        return with_replaced(self._pool.name, self._seen, self._replaced).members

    def details(self) -> Mapping[str, Any]:
        """Return the statistics of the pool's backends and request classes from the last poll."""
        classes = [asdict(class_stats) for class_stats in self._classes]
        stats = replace(self._seen, members=tuple(self.members))
        if self._weights is not None:
            stats = replace(stats, members=tuple(map(self._weights.shown, stats.members)))
        return {"pool": self._pool.name, "classes": classes, **asdict(stats)}

    async def place(self, placed: Placed) -> None:
        """Store a managed pool's placement, and drain the backends that have no instance."""
        await asyncio.to_thread(self._write_down, placed)
        if await self._proxy.mark() is not None:
            await self._drain()

    def _write_down(self, placed: Placed) -> None:
        """Store a placement on disk, unless an identical one remains valid for at least half as long."""
        stored = self._placed.all().get(self._pool.name)
        assert placed.until is not None, placed
        halfway = (placed.until + time.time()) / 2
        is_same = stored is not None and (stored.members, stored.unknown) == (placed.members, placed.unknown)
        if stored is None or not is_same or (stored.until or 0) < halfway:
            self._placed.keep(self._pool.name, placed)

    def _drained(self, members: Sequence[SeenMember]) -> Mapping[str, MemberState]:
        """Return the desired state, "draining" or "drained", of each backend that should get no new clients.

        A backend is drained if it has no instance, is in a scheduled drain window, was drained by an
        operator, or is leaving its Auto Scaling group.
        """
        unplaced = self._without_instance(members)
        requested = self._drains.all().items()
        scheduled = self._pool.settings.drained_at(datetime.now(UTC))
        drains: dict[str, MemberState] = dict.fromkeys([*unplaced, *scheduled], "draining")
        drains |= {name: "drained" if drain.now else "draining" for name, drain in requested}
        leaving: dict[str, MemberState] = dict.fromkeys(
            to_drain(members, self.finder.found(), drains), "draining"
        )
        return leaving | drains

    def _without_instance(self, members: Sequence[SeenMember]) -> list[str]:
        """Return the backends of a managed pool on which no instance runs, according to the stored placement.

        If the placement is missing or unknown for a backend, assume that the backend has no instance if it is
        down and has never passed a health check.
        """
        placement = self._placed.all().get(self._pool.name)
        self._answered |= {backend.name for backend in members if backend.answers}
        never_healthy = [
            backend.name
            for backend in members
            if backend.state == "down" and backend.name not in self._answered
        ]
        if placement is None:
            return never_healthy if self._pool.is_placed else []
        unplaced = [
            backend.name
            for backend in self._pool.settings.each_member()
            if backend.name not in placement.members
        ]
        return [*unplaced, *(name for name in never_healthy if name in placement.unknown)]
