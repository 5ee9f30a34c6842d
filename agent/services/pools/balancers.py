"""What load balancers are told of a pool that the cluster runs, and what they tell.

A member is drained wherever no instance belongs, or it isn't up yet: so one that stops has its clients'
requests answered first, and a node without one is no member that is down. Of a worker that has yet to tell
nothing is known: its member stays as it is, and is left out by balancers that it has never answered.

Keeps:
- all is told again and again: another node may plan from now on, and drains of operators are theirs;
- an instance is up once clients get to it, so that no other one stops before;
- an instance waits for its clients only so long, and also while its balancer doesn't answer.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

import msgspec

from agent.config.model import Config
from agent.config.schema.balancer_pools import Pool
from agent.core.admin.routing import PLACED
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit
from agent.pools.health import Figures
from agent.pools.model import InstanceState, Worker
from agent.pools.state import PoolState
from agent.runtime.context import ServiceContext
from agent.services.health_policies import PolicySubject
from agent.services.pools.request_stats import Counts

LEAVES_WITHIN_S = 60.0  # an instance whose clients don't end
NEW_FOR_S = 10.0  # what a balancer told
CHECKED_S = 10.0  # after its start a balancer has noticed it
HOLDS_FOR_S = 120.0  # what balancers are told, where nobody plans any more
CALM_S = 4.0  # between two looks while nothing changes

_WITHOUT_CLIENTS = ("down", "closing", "draining", "drained")


class _Balancer(NamedTuple):
    """One node's."""

    hierarchy: HierarchyId
    tag: Tag
    node: NodeId


class _Member(msgspec.Struct):
    name: str = ""
    state: str = ""
    under_way: int = 0
    total: int = 0
    begins_ms: int = 0


class _Class(msgspec.Struct):
    is_late: bool = False


class _Details(msgspec.Struct):
    members: list[_Member] = []
    waiting: int = 0
    classes: list[_Class] = []


@dataclass
class _Seen:
    """A pool, as a balancer that serves it told last."""

    begun_at: float  # that look, which first says who is drained
    members: Mapping[str, _Member]
    waiting: int
    is_late: bool  # a class of requests misses its goal


class Balancers:
    """Of whoever plans."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._seen: dict[tuple[HierarchyId, Tag], _Seen] = {}
        self._looked = set[HierarchyId]()  # pools of which that is all
        self._leaving: dict[tuple[HierarchyId, NodeId], float] = {}  # since when an instance has to go
        self._up: dict[tuple[HierarchyId, NodeId], float] = {}  # since when it is
        self._counts = defaultdict[PolicySubject, Counts](Counts)
        self._last: tuple[object, float] = None, float("-inf")  # what was told, and when
        self._named: tuple[Config, dict[tuple[HierarchyId, NodeId], set[str]]] = context.config, {}

    async def look(self, pages: Mapping[HierarchyId, PoolState], workers: Mapping[NodeId, Worker]) -> None:
        """Tell them where instances are up, and hear how many requests are under way."""
        places = [(HierarchyId(pool.name), balancers) for pool, balancers in self._balanced()]
        nodes = {each.name: each.nodes for each in self._context.config.pools}
        up = {
            name: [
                each
                for each in nodes[name]
                if self._is_ready(name, each, pages.get(name, PoolState()), workers.get(each))
            ]
            for name, _ in places
        }
        phases = {each: self._phase(each) for _, balancers in places for each in balancers}
        if (up, phases) == self._last[0] and self._is_calm(pages, up):
            return
        self._last = (up, phases), self._context.clock.monotonic()
        await asyncio.gather(
            *(
                self._look(name, balancers, up[name], pages.get(name, PoolState()))
                for name, balancers in places
            )
        )

    def _is_calm(
        self, pages: Mapping[HierarchyId, PoolState], up: Mapping[HierarchyId, list[NodeId]]
    ) -> bool:
        """Does nothing wait for what balancers tell, and did they tell it a moment ago?"""
        if self._leaving or self._context.clock.monotonic() - self._last[1] > CALM_S:
            return False
        return not any(
            page.is_rolling
            or not set(page.runs).issubset(up[name])
            or any(self._is_kept_from_clients(name, node) for node in page.runs)
            for name, page in pages.items()
            if name in up
        )

    def _is_ready(self, name: HierarchyId, node: NodeId, page: PoolState, worker: Worker | None) -> bool:
        """Does it get clients? What a balancer hasn't found yet would be told as a member that is down."""
        key, now = (name, node), self._context.clock.monotonic()
        states = {each.state for seen in self._seen_of(name) for each in self._members_on(*key, seen)}
        state = worker.instances.get(name, InstanceState.UNKNOWN) if worker is not None else None
        has_yet_to_look = worker is not None and worker.heard and state is InstanceState.UNKNOWN
        if node not in page.met or has_yet_to_look:  # it may serve clients since long: it stays as it is
            return states.isdisjoint({"draining", "drained"})
        if node not in page.runs or worker is None:
            return False
        if worker.heard and state is not InstanceState.UP:
            self._up.pop(key, None)
            return False
        since = self._up.setdefault(key, now)
        return "drained" not in states or now - since > CHECKED_S

    def load(self, name: HierarchyId, instances: int) -> float | None:
        """Requests under way and waiting, of those that so many instances take at once; None: unknown."""
        now = self._context.clock.monotonic()
        seen = [each for each in self._seen_of(name) if now - each.begun_at < NEW_FOR_S]
        most = next(
            (pool.settings.requests_at_once for pool, _ in self._balanced() if pool.name == name), None
        )
        if not seen or not isinstance(most, int) or not instances:
            return None
        under_way = sum(member.under_way for each in seen for member in each.members.values())
        return (under_way + sum(each.waiting for each in seen)) / (most * instances)

    def is_late(self, name: HierarchyId) -> bool:
        """Does a class of its requests miss its goal?"""
        now = self._context.clock.monotonic()
        return any(each.is_late for each in self._seen_of(name) if now - each.begun_at < NEW_FOR_S)

    def counted(self, figures: Mapping[PolicySubject, Figures]) -> dict[PolicySubject, Figures]:
        """With what balancers know of these instances, where there are any."""
        served, now, found = (
            {pool.name for pool, _ in self._balanced()},
            self._context.clock.monotonic(),
            dict(figures),
        )
        for thing, each in figures.items():
            if thing.name in served:
                counts = self._counts[thing]
                counts.aged(each.age_ms or 0)
                found[thing] = replace(each, requests=counts.requests, answer_ms=counts.answer_ms(now))
        return found

    def still_serves(self, name: HierarchyId, node: NodeId) -> bool:
        """Are there requests that an instance has to answer before it stops?"""
        now = self._context.clock.monotonic()
        since = self._leaving.setdefault((name, node), now)
        if now - since > LEAVES_WITHIN_S:
            return False
        if name not in self._looked:
            return any(pool.name == name for pool, _ in self._balanced())
        return any(
            seen.begun_at < since or any(member.under_way for member in self._members_on(name, node, seen))
            for seen in self._seen_of(name)
        )

    def as_served(self, worker: Worker) -> Worker:
        """With what is up there, and gets no clients yet, as starting."""
        kept = {
            name: InstanceState.STARTING
            for name, state in worker.instances.items()
            if state is InstanceState.UP and self._is_kept_from_clients(name, worker.node)
        }
        return replace(worker, instances={**worker.instances, **kept}) if kept else worker

    def down(self, name: HierarchyId, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Those of them whose member fails the check of every balancer that serves the pool."""
        now, seen = self._context.clock.monotonic(), self._seen_of(name)
        if any(now - each.begun_at >= NEW_FOR_S for each in seen):
            return []
        return [
            node
            for node in nodes
            if {member.state for each in seen for member in self._members_on(name, node, each)} == {"down"}
        ]

    def _is_kept_from_clients(self, name: HierarchyId, node: NodeId) -> bool:
        """By other things than the hours that the file names: then it works, and waits for nobody."""
        return any(
            member.state in _WITHOUT_CLIENTS and member.name not in self._resting(name)
            for seen in self._seen_of(name)
            for member in self._members_on(name, node, seen)
        )

    def _resting(self, name: HierarchyId) -> set[str]:
        now = datetime.fromtimestamp(self._context.clock.time(), UTC)
        pools = [pool for pool, _ in self._balanced() if pool.name == name]
        return {member for pool in pools for member in pool.settings.drained_at(now)}

    def stays(self, name: HierarchyId, node: NodeId) -> None:
        """It belongs there, or has stopped."""
        self._leaving.pop((name, node), None)

    def _balanced(self) -> Iterator[tuple[Pool, list[_Balancer]]]:
        """Every pool of ours that balancers serve."""
        run = {each.name for each in self._context.config.pools}
        for spec in self._context.config.cluster.hierarchies:
            for resource in spec.resources:
                given = self._context.config.resources[resource.tag].parameters
                pool = next((getattr(each, "pool", None) for each in given.values()), None)
                for each in pool.with_others if isinstance(pool, Pool) else ():
                    if each.name in run:
                        yield each, [_Balancer(spec.name, resource.tag, node) for node in spec.nodes]

    def name_of(self, name: HierarchyId, node: NodeId) -> str:
        """What they call the instance there; "": none has it."""
        return min(self._names(name, node), default="")

    def _seen_of(self, name: HierarchyId) -> list[_Seen]:
        return [seen for (pool, _), seen in self._seen.items() if pool == name]

    def _members_on(self, name: HierarchyId, node: NodeId, seen: _Seen) -> list[_Member]:
        return [seen.members[each] for each in self._names(name, node) if each in seen.members]

    def _names(self, name: HierarchyId, node: NodeId) -> set[str]:
        """What balancers call the member on that node; found once for each configuration."""
        if self._named[0] is not self._context.config:
            self._named = self._context.config, {}
        known = self._named[1]
        if (name, node) not in known:
            known[name, node] = self._find_names(name, node)
        return known[name, node]

    def _find_names(self, name: HierarchyId, node: NodeId) -> set[str]:
        addresses = {str(each) for each in self._context.config.guests.get(node, {}).values()}
        members = {
            each.name: each.at
            for pool, _ in self._balanced()
            if pool.name == name
            for each in pool.settings.each_member()
        }
        return {member for member, at in members.items() if at.host in addresses}

    async def _look(
        self, name: HierarchyId, balancers: list[_Balancer], up: list[NodeId], page: PoolState
    ) -> None:
        begun_at = self._context.clock.monotonic()
        members = self._listed(name, up), self._listed(name, [node for node in up if node not in page.met])
        heard = {each: phase for each in balancers if (phase := self._phase(each)) is not None}
        told = await asyncio.gather(*(self._tell(each, name, *members) for each in heard))
        read = {each: details for each, details in zip(heard, told, strict=True) if details is not None}
        self._count(name, up, read)
        place = name, balancers[0].tag
        serving = next((each for each, phase in heard.items() if phase is Phase.RUNNING), None)
        if serving is None:
            self._seen.pop(place, None)
        elif serving in read:
            seen = read[serving]
            is_late = any(each.is_late for each in seen.classes)
            now = {each.name: each for each in seen.members}
            self._seen[place] = _Seen(begun_at, now, seen.waiting, is_late)
        else:
            self._seen.setdefault(place, _Seen(float("-inf"), {}, 0, is_late=False))
        self._looked.add(name)

    def _listed(self, name: HierarchyId, nodes: Iterable[NodeId]) -> str:
        return " ".join(sorted(member for node in nodes for member in self._names(name, node)))

    def _phase(self, balancer: _Balancer) -> Phase | None:
        """Of its hierarchy there; None: that node isn't heard."""
        return self._context.cluster.phase_on(balancer.node, balancer.hierarchy)

    def _count(self, name: HierarchyId, up: Iterable[NodeId], read: Mapping[_Balancer, _Details]) -> None:
        now = self._context.clock.monotonic()
        for node in up:
            names, counts = self._names(name, node), self._counts[PolicySubject(name, node)]
            for balancer, details in read.items():
                for each in details.members:
                    if each.name in names:
                        counts.take(balancer, each.total, each.begins_ms, now)

    async def _tell(self, balancer: _Balancer, pool: str, up: str, unknown: str) -> _Details | None:
        """Who gets clients there, and what its members are like then; None: it doesn't answer."""
        arguments = ("pool", pool), ("name", up), ("unknown", unknown), ("for_s", str(HOLDS_FOR_S))
        answer = await self._context.submit(
            AskKit(
                hierarchy=balancer.hierarchy,
                tag=balancer.tag,
                node=balancer.node,
                verb=PLACED,
                arguments=arguments,
            )
        )
        return msgspec.json.decode(answer.text, type=_Details) if answer.accepted else None
