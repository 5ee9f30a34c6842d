"""Where instances belong: what to start and stop next, from what the nodes tell of themselves.

Keeps:
- an instance that was lost, or is missing, is replaced at once; what the load asks for waits its time, one
  change of a pool after the other;
- nothing is stopped if fewer than `least` would be left, nor before what takes its place works;
- where it failed lately it starts only if fewer than `least` were there otherwise, and nothing else is free;
- what isn't known moves nothing: a load that nobody can tell is neither high nor low.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial

from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import Phrase, Words, say
from agent.pools.model import InstanceState, Mode, PoolSpec, Worker
from agent.pools.state import PoolState

BUSY, BUSY_FOR_MS = 0.8, 60_000  # of what the instances can do
IDLE, IDLE_FOR_MS = 0.6, 600_000  # that they would have with one fewer
CHANGE_AFTER_STARTS = 20  # times as long as a start takes
CHANGE_EVERY_MS, CHANGE_WITHIN_MS = 60_000, 600_000  # the least of that, and the most: a start may have hung
WORTH = 0.05  # of the busiest node's load: what a move from it has to save
_UNKNOWN_CPU = 0.5
_RUNS = (InstanceState.UP, InstanceState.STARTING, InstanceState.STOPPING)


class Why(Enum):
    """What a change is for; its text is `pool-for-VALUE` in agent/i18n."""

    MISSING = "missing"
    LOST = "lost"
    BUSY = "busy"
    LATE = "late"
    IDLE = "idle"
    BALANCE = "balance"
    MOST = "most"


@dataclass(frozen=True)
class Change:
    """One instance more, one fewer, or one in another's place."""

    pool: HierarchyId
    why: Why
    start: NodeId | None = None
    stop: NodeId | None = None
    not_again_until_ms: int = 0  # it failed where it stops
    because: Words = field(default="", compare=False)  # more than `why` says

    @property
    def matter(self) -> str:
        """Who refuses this has refused what else is of the same; each loss is one of its own."""
        return f"{self.why.name} {self.stop}" if self.why is Why.LOST else self.why.name


@dataclass(frozen=True, kw_only=True)
class Trend:
    """Since when a pool's load asks for a change."""

    busy_since_ms: int | None = None
    idle_since_ms: int | None = None
    is_late: bool = False

    def after(self, load: float | None, count: int, at_ms: int, *, is_late: bool = False) -> Trend:
        """With the load that its `count` instances have now; `is_late`: requests miss a goal of theirs."""
        busy = is_late or (load is not None and load > BUSY)
        idle = not busy and load is not None and count > 1 and load * count / (count - 1) < IDLE
        return Trend(
            busy_since_ms=(self.busy_since_ms or at_ms) if busy else None,
            idle_since_ms=(self.idle_since_ms or at_ms) if idle else None,
            is_late=is_late,
        )


@dataclass(frozen=True, kw_only=True)
class View:
    """All that a plan rests on."""

    at_ms: int  # since 1970
    workers: Mapping[NodeId, Worker]
    in_service: frozenset[HierarchyId] = frozenset()
    loads: Mapping[HierarchyId, float] = field(
        default_factory=dict
    )  # of those that are known, 0 to 1 and more
    trends: Mapping[HierarchyId, Trend] = field(default_factory=dict)


def changes(specs: Sequence[PoolSpec], pages: Mapping[HierarchyId, PoolState], view: View) -> list[Change]:
    """What to change now, by the file's order; whoever is to agree has yet to be asked."""
    promised = Counter[NodeId]()  # memory in MiB, to what hasn't started yet
    for spec in specs:
        for node in pages.get(spec.name, PoolState()).runs:
            worker = view.workers.get(node)
            if worker is not None and worker.instances.get(spec.name) is not InstanceState.UP:
                promised[node] += spec.memory_mib
    found = list[Change]()
    moving = any(page.leaving in page.runs for page in pages.values())
    for spec in specs:
        page = pages.get(spec.name, PoolState())
        refused = {matter for matter, until_ms in page.denied if view.at_ms < until_ms}
        for change in _Pool(spec, page, view, promised).changes():
            if change.matter in refused:
                continue
            if change.why is Why.BALANCE and change.start is not None:
                if moving:
                    continue  # each changes what the next one rests on
                moving = True
            found.append(change)
            if change.start is not None:
                promised[change.start] += spec.memory_mib or 1  # the next pool rather looks elsewhere
    return found


def free_nodes(spec: PoolSpec, page: PoolState, view: View) -> list[NodeId]:
    """Those that could take an instance more, the best first."""
    return _Pool(spec, page, view, Counter()).free()


def shortage(spec: PoolSpec, page: PoolState, view: View) -> Phrase | None:
    """Why too few instances are there, though nothing is to change; None: enough are, or soon will be."""
    pool, is_manual = _Pool(spec, page, view, Counter()), page.mode_at(spec, view.at_ms) is Mode.MANUAL
    least, there = len(page.runs) if is_manual else spec.least, len(pool.working)
    if page.stopped or there >= least or set(spec.after).difference(view.in_service):
        return None
    if not is_manual and any(pool.urgent()):
        return None
    why = say("pool-is-manual" if is_manual else "no-worker-free")
    return say(
        "pool-has-one" if there == 1 else "pool-has", pool=spec.name, count=there, least=least, why=why
    )


def lost(spec: PoolSpec, page: PoolState, view: View) -> list[NodeId]:
    """Where an instance belongs and is none, nor about to be."""
    return [*_Pool(spec, page, view, Counter()).broken]


def meet(spec: PoolSpec, page: PoolState, workers: Mapping[NodeId, Worker]) -> PoolState:
    """With what ran on workers before they were first heard of it: it goes on."""
    states = {
        node: workers[node].instances.get(spec.name, InstanceState.UNKNOWN)
        for node in spec.nodes
        if node not in page.met and node in workers and workers[node].heard
    }
    new = [node for node, state in states.items() if state is not InstanceState.UNKNOWN]
    up = (InstanceState.UP, InstanceState.STARTING)
    run = [node for node in new if states[node] in up and node not in (*page.runs, *page.not_on)]
    return replace(page, met=(*page.met, *new), runs=page.runs if page.stopped else (*page.runs, *run))


def still_needed(
    spec: PoolSpec, page: PoolState, workers: Mapping[NodeId, Worker], as_served: Callable[[Worker], Worker]
) -> list[NodeId]:
    """Where one is up that has been replaced, and goes on until enough others have clients.

    Its agent may only have been away for a moment, or be new. `as_served`: a worker, with what has no
    clients yet as starting.
    """
    ends = {*page.runs, *page.not_on, page.roll.now if page.roll is not None else None}
    others = [
        node
        for node in spec.nodes
        if node not in ends and workers[node].instances.get(spec.name) is InstanceState.UP
    ]
    if page.stopped or not others:
        return []
    up = [node for node in page.runs if node in workers and _is_up(spec, as_served(workers[node]))]
    return [node for node in others if len(up) < spec.least or node not in page.met]


def _is_up(spec: PoolSpec, worker: Worker) -> bool:
    return worker.heard and worker.instances.get(spec.name) is InstanceState.UP


def denied(page: PoolState, change: Change, until_ms: int) -> PoolState:
    """The page without that change: until then nobody is asked about it again."""
    others = (each for each in page.denied if each[0] != change.matter)
    return replace(page, denied=(*others, (change.matter, until_ms)))


def carried_out(page: PoolState, change: Change, at_ms: int) -> PoolState:
    """The page with that change."""
    moves = change.why is Why.BALANCE and change.start is not None  # the old one goes once the new one is up
    runs = [node for node in page.runs if moves or node != change.stop]
    if change.start is not None and change.start not in runs:
        runs.append(change.start)
    by_load = change.why in (Why.BUSY, Why.LATE, Why.IDLE, Why.BALANCE)
    return replace(
        page,
        runs=tuple(runs),
        leaving=change.stop if moves else page.leaving if page.leaving in runs else None,
        changed_ms=at_ms if by_load else page.changed_ms,
        failed_on=(
            *(each for each in page.failed_on if each[0] != change.stop),
            (change.stop, change.not_again_until_ms),
        )
        if change.stop is not None and change.not_again_until_ms
        else page.failed_on,
    )


class _Pool:
    """One pool, and the nodes as they are for it."""

    def __init__(self, spec: PoolSpec, page: PoolState, view: View, promised: Mapping[NodeId, int]) -> None:
        self._spec, self._page, self._view, self._promised = spec, page, view, promised
        self._placed = [node for node in page.runs if node in spec.nodes]
        self.broken = {node: why for node in self._placed if (why := self._why_lost(node))}
        self.working = [node for node in self._placed if node not in self.broken]

    def changes(self) -> Iterator[Change]:
        spec, page, at_ms = self._spec, self._page, self._view.at_ms
        if page.stopped or page.mode_at(spec, at_ms) is Mode.MANUAL:
            return
        if set(spec.after).difference(self._view.in_service):
            return  # what runs goes on
        urgent = list(self.urgent())
        yield from urgent
        if urgent or page.is_rolling or not self._is_settled():
            return
        if page.leaving in self._placed and len(self._placed) > spec.least:
            yield Change(spec.name, Why.BALANCE, stop=page.leaving)
            return
        if len(self._placed) > spec.most:
            yield Change(spec.name, Why.MOST, stop=self._least_needed())
        if len(self._placed) > spec.most or at_ms - page.changed_ms < self._change_every_ms():
            return
        free, trend = self.free(), self._view.trends.get(spec.name, Trend())
        if _lasts(trend.busy_since_ms, BUSY_FOR_MS, at_ms) and len(self._placed) < spec.most and free:
            yield Change(spec.name, Why.LATE if trend.is_late else Why.BUSY, start=free[0])
        elif _lasts(trend.idle_since_ms, IDLE_FOR_MS, at_ms) and len(self._placed) > spec.least:
            yield Change(spec.name, Why.IDLE, stop=self._least_needed())
        elif (move := self._better_place(free)) is not None:
            yield Change(spec.name, Why.BALANCE, start=move[1], stop=move[0])

    def _change_every_ms(self) -> int:
        """What a change did has to show before the next one: an instance starts first, and then warms up."""
        if self._spec.change_every_ms is not None:
            return self._spec.change_every_ms
        starts_ms = (worker.starts_ms.get(self._spec.name, 0) for worker in self._view.workers.values())
        after_ms = CHANGE_AFTER_STARTS * max(starts_ms, default=0)
        return min(max(CHANGE_EVERY_MS, after_ms), CHANGE_WITHIN_MS)

    def urgent(self) -> Iterator[Change]:
        """Replace what is lost; then have as many as there must be."""
        free, rest, at_ms = self.free(), self._free_after_failure(), self._view.at_ms
        missing = self._spec.least - len(self.working)
        for node, why in self.broken.items():
            has_failed = self._state_on(node) is InstanceState.FAILED  # there it is tried again, too
            if places := free or (rest if missing > 0 and not has_failed else []):
                missing -= 1
                yield Change(
                    self._spec.name,
                    Why.LOST,
                    start=places.pop(0),
                    stop=node,
                    not_again_until_ms=at_ms + self._spec.hierarchy.failure_timeout_ms if has_failed else 0,
                    because=why,
                )
        for _ in range(self._spec.least - len(self._placed)):
            if places := free or rest:
                yield Change(self._spec.name, Why.MISSING, start=places.pop(0))

    def _why_lost(self, node: NodeId) -> Words:
        """Why it isn't there, nor about to be; "": it is."""
        worker, state = self._view.workers.get(node), self._state_on(node)
        if worker is None or not worker.heard:
            return say("instance-unheard", node=node)
        if node in self._page.not_on:
            return say("instance-stopped", node=node)
        if state is None:
            return say("instance-unconfigured", node=node)
        if worker.resting and state is InstanceState.DOWN:
            return say("instance-in-maintenance", node=node)
        if state is InstanceState.FAILED:
            return say(
                "instance-failed", node=node, why=worker.why.get(self._spec.name, say("reason-unknown"))
            )
        return ""

    def _state_on(self, node: NodeId) -> InstanceState | None:
        worker = self._view.workers.get(node)
        return worker.instances.get(self._spec.name) if worker is not None and worker.heard else None

    def _is_settled(self) -> bool:
        """Is the change before this one over?"""
        states = {
            node: worker.instances.get(self._spec.name)
            for node, worker in self._view.workers.items()
            if worker.heard
        }
        return all(states.get(node) is InstanceState.UP for node in self._placed) and not any(
            state in _RUNS for node, state in states.items() if node not in self._placed
        )

    def free(self) -> list[NodeId]:
        """Nodes that could take an instance, the best first."""
        failed_on = dict(self._page.failed_on)
        able = filter(self._could_take, self._spec.nodes)
        return sorted(
            (node for node in able if node not in failed_on), key=partial(self._order, self._zones())
        )

    def _free_after_failure(self) -> list[NodeId]:
        """Those that could, but for a failure; that which is longest ago first."""
        return [
            node
            for node, _ in sorted(self._page.failed_on, key=lambda each: each[1])
            if node in self._spec.nodes and self._could_take(node)
        ]

    def _could_take(self, node: NodeId) -> bool:
        worker = self._view.workers.get(node)
        if worker is None or not worker.heard or worker.resting:
            return False
        if node in self._placed or node in self._page.not_on:
            return False
        if self._page.roll is not None and node == self._page.roll.now:
            return False
        if self._state_on(node) in (None, InstanceState.UNKNOWN, InstanceState.FAILED):
            return False
        free = worker.memory_free_mib
        return (
            _is_up(self._spec, worker) or free is None or free - self._promised[node] >= self._spec.memory_mib
        )

    def _zones(self) -> Counter[str]:
        """How many instances work in each."""
        return Counter(self._view.workers[each].zone for each in self.working)

    def _order(self, zones: Counter[str], node: NodeId) -> tuple[bool, int, int, float, int]:
        """Where one runs yet, the zone with the fewest instances, what is promised least, the least busy."""
        worker = self._view.workers[node]
        zone = zones[worker.zone]
        cpu = _UNKNOWN_CPU if worker.cpu is None else round(worker.cpu, 1)
        return not _is_up(self._spec, worker), zone, self._promised[node], cpu, self._spec.nodes.index(node)

    def _better_place(self, free: list[NodeId]) -> tuple[NodeId, NodeId] | None:
        """From the busiest node of all, if it runs one of these, to where the busiest is less busy then."""
        known = {node: each.cpu for node, each in self._view.workers.items() if each.cpu is not None}
        busiest = max(known, key=lambda node: known[node], default=None)
        share = self._view.workers[busiest].shares.get(self._spec.name) if busiest in self._placed else None
        if busiest is None or share is None:
            return None
        after = {node: max(known[node] + share, known[busiest] - share) for node in free if node in known}
        best = min(after, key=lambda node: after[node], default=None)
        if best is None or after[best] > known[busiest] * (1 - WORTH):
            return None
        return busiest, best

    def _least_needed(self) -> NodeId:
        """The opposite of the best place."""
        zones = self._zones()

        def order(node: NodeId) -> tuple[int, float, int]:
            worker = self._view.workers[node]
            return zones[worker.zone], worker.cpu or 0.0, self._spec.nodes.index(node)

        return max(self.working, key=order)


def _lasts(since_ms: int | None, for_ms: int, at_ms: int) -> bool:
    return since_ms is not None and at_ms - since_ms >= for_ms
