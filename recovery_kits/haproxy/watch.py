"""Monitors one pool through HAProxy, and drains the backends that should receive no new clients."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

import msgspec

from agent.config.schema.balancer_pools import Pool
from agent.plan.pools.drain import DrainProgress, Stage, Traffic
from recovery_kits.haproxy.classes import ClassStats, ClassTracker
from recovery_kits.haproxy.classes import parse_counts as read_counts
from recovery_kits.haproxy.discovery import BackendDiscovery
from recovery_kits.haproxy.limits import PoolLimits
from recovery_kits.haproxy.members import (
    BackendState,
    BackendStats,
    PoolStats,
    drain_commands,
    for_reporting,
    health_events,
    parse_check_results,
    parse_stats,
    with_old_workers,
    with_previous_requests,
)
from recovery_kits.haproxy.overrides import Override, OverrideStore
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.requests import counter_table_name
from recovery_kits.haproxy.scale_in import leaving_backends
from recovery_kits.haproxy.weights import PoolWeights
from recovery_kits.sdk.tools import Tools

# Applies a pool's statistics to packet forwarding, and returns them with the forwarded connections added.
Forward = Callable[[PoolStats], Awaitable[PoolStats]]


class Drain(Override, frozen=True, kw_only=True):
    """An operator's override that stops new clients from being sent to a backend."""

    now: bool = False  # If True, the backend's existing clients are also moved to other backends immediately.


class Placement(Override, frozen=True, kw_only=True):
    """The backends of a managed pool on which the cluster runs instances. All other backends are drained."""

    members: tuple[str, ...]
    unknown: tuple[str, ...] = ()  # The subset of `members` whose worker nodes have not reported yet.
    diverted: tuple[str, ...] = ()  # The draining backends whose sessions the coordinator has diverted.


class PoolMonitor:
    """Polls one pool in this node's HAProxy, applies drains, weights and limits, and emits the pool's events.

    Methods raise OSError if HAProxy is unreachable or a state file cannot be accessed.
    """

    def __init__(
        self,
        pool: Pool,
        proxy: Proxy,
        tools: Tools,
        *,
        drains: OverrideStore[Drain],
        placements: OverrideStore[Placement],
        forward: Forward | None = None,
    ) -> None:
        self._forward = forward
        self._pool, self._proxy, self._tools = pool, proxy, tools
        self._drains, self._placements = drains, placements
        self.discovery = BackendDiscovery(pool, tools)
        self._drain_lock = asyncio.Lock()
        self._stats = PoolStats()
        self._polled_ms = 0  # The monotonic time at which `_stats` was read.
        self._combined = PoolStats()  # `_stats` with the requests of HAProxy's old worker processes.
        self._reported = PoolStats()  # The pool's state as of the last computed events.
        self._ever_healthy = set[str]()  # The backends that have passed a health check at least once.
        self._progress: dict[str, DrainProgress] = {}  # The drains that this load balancer runs, by backend.
        self._is_serving = False  # Whether this load balancer was the active one at the last poll.
        # With self-balancing, this adds the other gateways' requests to those of a draining backend.
        self.add_gateway_traffic: Callable[[str, Traffic], Traffic | None] | None = None
        self._class_tracker = ClassTracker()
        self._classes: Sequence[ClassStats] = ()
        self._weights = PoolWeights(pool) if pool.settings.weights == "dynamic" else None
        self._limits = PoolLimits(pool) if pool.settings.requests_at_once == "auto" else None

    async def poll(self, *, emit_events: bool) -> None:
        """Poll the pool, and apply drains, dynamic weights and concurrency limits to HAProxy.

        If `emit_events` is true, also emit events for changes in the health of backends and request classes.
        """
        self._is_serving = emit_events
        conditions = self._tools.conditions
        if emit_events and (warning := self.discovery.warning) is not None:
            conditions.set(
                "members-excluded", self._pool.name, f"Discovery: {warning.problem}; {warning.remedy}."
            )
        else:
            conditions.clear("members-excluded", self._pool.name)
        if not await self.apply_drains():
            return  # The pool was renamed, and HAProxy has not loaded the new configuration yet.
        await self._adapt(time.monotonic())
        name, previous, self._reported = (
            self._pool.name,
            self._reported,
            for_reporting(self._reported, self._stats),
        )
        events = list(health_events(name, previous, self._reported, self._pool.settings.fallback))
        if not emit_events:
            self._reported = PoolStats()  # After a takeover, report the backends that are already down.
        if self._pool.classes:
            table_output = await self._proxy.execute(f"show table {counter_table_name(self._pool)}")
            now = time.monotonic()
            self._classes = self._class_tracker.update(self._pool, read_counts(table_output), now)
            if emit_events:
                self._class_tracker.report(conditions, name, self._classes, now)
        for event, text in events if emit_events else ():
            self._tools.tell_pool(event, text)

    async def apply_drains(self) -> bool:
        """Apply the desired drains to HAProxy, and store the pool's resulting statistics.

        Return False if HAProxy has no backends for the pool. Calls are serialized, because a slow poll would
        otherwise overwrite the result of a later command or placement with its outdated one.
        """
        async with self._drain_lock:
            return await self._reconcile_drains()

    async def _reconcile_drains(self) -> bool:
        read_at_s = time.monotonic()
        name, output = self._pool.name, await self._proxy.execute("show stat")
        # Pass no drains, so that a backend that is down gets a drain command too. It may recover at any time.
        before_drain = await asyncio.to_thread(parse_stats, name, output, {})
        drains = await self._desired_drains(before_drain.members)
        if commands := drain_commands(name, before_drain, drains):
            await self._proxy.execute_all(commands)
            output = await self._proxy.execute("show stat")  # Include requests that arrived before the drain.
        stats = await asyncio.to_thread(parse_stats, name, output, drains) if commands else before_drain
        if self._forward is not None:
            stats = await self._forward(stats)
        if stats.members:
            old = await self._proxy.execute_on_old_workers("show stat")
            if old is None:
                combined = with_previous_requests(stats, self._combined, drains)
            else:
                combined = await asyncio.to_thread(with_old_workers, name, stats, old) if old else stats
            self._stats, self._combined, self._polled_ms = stats, combined, round(read_at_s * 1_000)
            self._advance_drains(read_at_s)
        return bool(stats.members)

    def _advance_drains(self, read_at_s: float) -> None:
        """Advance each drain with the last statistics. A standby has no clients and uses only the time."""
        limits, now_s = self._pool.settings.drain_limits, time.monotonic()
        for backend in self.backends if self._progress else ():
            if backend.name in self._progress:
                traffic = _traffic(backend, read_at_s) if self._is_serving else None
                if self.add_gateway_traffic is not None:
                    traffic = self.add_gateway_traffic(backend.name, _traffic(backend, read_at_s))
                self._progress[backend.name] = self._progress[backend.name].advance(limits, traffic, now_s)

    async def _adapt(self, now_s: float) -> None:
        """Adjust the backends' dynamic weights and concurrency limits in HAProxy, if the pool uses them."""
        commands = list[str]()
        if self._weights is not None:
            commands += self._weights.commands(self._stats.members, now_s)
        if self._limits is not None:
            commands += self._limits.commands(self._stats, now_s)
        await self._proxy.execute_all(commands)

    async def reach(self) -> Mapping[str, bool] | None:
        """Return whether each backend passed its last health check, or None if that is not known yet."""
        return await asyncio.to_thread(
            parse_check_results, self._pool.name, await self._proxy.execute("show stat")
        )

    @property
    def stats(self) -> PoolStats:
        """Return the statistics of HAProxy's current worker process from the last poll."""
        return self._stats

    @property
    def polled_s(self) -> float:
        """Return the monotonic time of the last poll, or 0 if there was none."""
        return self._polled_ms / 1_000

    @property
    def backends(self) -> Sequence[BackendStats]:
        """Return the backends' statistics from the last poll, including old HAProxy processes' requests."""
        return [
            replace(backend, drain=self._progress[backend.name].stage.value)
            if backend.name in self._progress
            else backend
            for backend in self._combined.members
        ]

    def details(self) -> Mapping[str, Any]:
        """Return the statistics of the pool's backends and request classes from the last poll."""
        classes = [asdict(class_stats) for class_stats in self._classes]
        backends = self.backends if self._weights is None else map(self._weights.for_display, self.backends)
        members = tuple(dict(vars(backend)) for backend in backends)  # `asdict` is ten times slower.
        stats = {**vars(self._stats), "members": members, "polled_ms": self._polled_ms}
        stats["cache_mib"] = self._pool.settings.cache_mib or 0
        stats["forward"] = self._pool.settings.forward
        return {"pool": self._pool.name, "classes": classes, **stats}

    async def apply_placement(self, placement: Placement) -> None:
        """Store a managed pool's placement, and drain the backends that have no instance."""
        await asyncio.to_thread(self._store_placement, placement)
        if await self._proxy.running_fingerprint() is not None:
            await self.apply_drains()

    def _store_placement(self, placement: Placement) -> None:
        """Store a placement on disk, unless an identical one remains valid for at least half as long."""
        stored = self._placements.active().get(self._pool.name)
        assert placement.until is not None, placement
        halfway = (placement.until + time.time()) / 2
        is_same = stored == msgspec.structs.replace(placement, until=stored.until if stored else None)
        if stored is None or not is_same or (stored.until or 0) < halfway:
            self._placements.store(self._pool.name, placement)

    async def _desired_drains(self, backends: Sequence[BackendStats]) -> Mapping[str, BackendState]:
        """Return the desired state, "draining" or "drained", of each backend that should get no new clients.

        This load balancer runs the drain procedure for the backends that an operator has drained or that are
        leaving their Auto Scaling group. The coordinator runs it for the instances of a managed pool. A
        backend in a scheduled drain window keeps its sessions, because it is not going to stop.
        """
        requested, placement, discovered = await asyncio.to_thread(
            lambda: (
                self._drains.active(),
                self._placements.active().get(self._pool.name),
                self.discovery.stored_backends(),
            )
        )
        scheduled = self.discovery.names.expand(self._pool.settings.drained_at(datetime.now(UTC)))
        closed = {*self._without_instance(backends, placement), *scheduled, *requested}
        leaving = leaving_backends(backends, discovered, closed)
        self._progress = {
            name: self._progress.get(name) or self._begin_drain(requested.get(name))
            for name in (*requested, *leaving)
        }
        # An instance that is going to stop is diverted even without affinity. It must then pass a health
        # check again, although it may restart too quickly to be marked down.
        stages = dict.fromkeys(placement.diverted if placement else (), Stage.REQUESTS)
        if self._pool.settings.affinity is not None:
            stages |= {name: progress.stage for name, progress in self._progress.items() if progress.diverts}
        drains: dict[str, BackendState] = dict.fromkeys(closed | leaving, "draining")
        for backend in backends:
            is_forced = backend.name in requested and requested[backend.name].now
            if is_forced or (backend.name in stages and self._may_divert(backend, stages[backend.name])):
                drains[backend.name] = "drained"
        return drains

    def _begin_drain(self, requested: Drain | None) -> DrainProgress:
        """Start a drain. An operator's drain counts from the command, so that it resumes after a restart."""
        now_s = time.monotonic()
        age_s = max(0.0, time.time() - requested.version / 1_000) if requested and requested.version else 0.0
        return DrainProgress(since_s=now_s - age_s).advance(self._pool.settings.drain_limits, None, now_s)

    def _may_divert(self, backend: BackendStats, stage: Stage) -> bool:
        """Return whether to divert a backend's sessions now, by putting it in HAProxy's maintenance state.

        With `cut_sessions`, that state closes the backend's connections, so it waits until there are none.
        """
        settings = self._pool.settings
        # Without affinity, no connection can arrive after these statistics once the backend is draining.
        may_be_busy = backend.under_way > 0 or (settings.affinity is None and backend.state == "up")
        return stage is Stage.DONE or not (settings.cuts_sessions and may_be_busy)

    def _without_instance(self, backends: Sequence[BackendStats], placement: Placement | None) -> list[str]:
        """Return the backends of a managed pool on which no instance runs, according to the placement.

        If the placement is missing or unknown for a backend, assume that the backend has no instance if it is
        down and has never passed a health check.
        """
        self._ever_healthy |= {backend.name for backend in backends if backend.answers}
        never_healthy = [
            backend.name
            for backend in backends
            if backend.state == "down" and backend.name not in self._ever_healthy
        ]
        if placement is None:
            return never_healthy if self._pool.is_placed else []
        unplaced = [
            backend.name
            for backend in self._pool.settings.each_member()
            if backend.name not in placement.members
        ]
        return [*unplaced, *(name for name in never_healthy if name in placement.unknown)]


def _traffic(backend: BackendStats, read_at_s: float) -> Traffic:
    return Traffic(
        read_at_s=read_at_s,
        in_flight=backend.under_way + backend.waiting,
        total=backend.total,
        has_sessions=backend.state != "drained",
    )
