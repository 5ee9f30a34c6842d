"""Sends the placement of pool instances to the load balancers, and reads the backends' status from them.

A backend is drained if its node should run no instance, or if the instance is not up yet. A stopping instance
can therefore finish its requests, and a node without an instance is not reported as a failed backend. The
backend of a worker that has not reported yet keeps its state, and is excluded by load balancers to which it
has never responded.

Invariants:
- The full placement is sent repeatedly, because the planner node may change. It does not override a drain
  that an operator requested.
- An instance counts as up only once it receives clients, so no other instance is stopped before then.
- An instance stops only once its drain (`agent.plan.pools.drain`) is done, and its sessions stay diverted
  until it has stopped.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import reduce
from typing import NamedTuple

import msgspec

from agent.config.model import Config
from agent.config.schema.balancer_pools import Pool
from agent.core.admin.routing import PLACED
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit
from agent.decoding import decode_json
from agent.plan.pools.drain import DrainProgress, Stage, Traffic
from agent.plan.pools.health import HealthMetrics
from agent.plan.pools.model import InstanceState, Worker
from agent.plan.pools.state import PoolState
from agent.pools.health_policies import PolicySubject
from agent.pools.request_stats import RequestStats
from agent.runtime.context import ServiceContext

STATUS_TTL_S = 10.0  # How long the statistics from a load balancer remain valid.
HEALTH_CHECK_DELAY_S = 10.0  # The time that a load balancer needs to health-check a new instance.
PLACEMENT_TTL_S = 120.0  # How long a placement remains in effect if no planner renews it.
IDLE_INTERVAL_S = 4.0  # The interval between updates while nothing changes.

_WITHOUT_CLIENTS = ("down", "closing", "draining", "drained")


class _Balancer(NamedTuple):
    """A load balancer resource on one specific node."""

    hierarchy: HierarchyId
    tag: Tag
    node: NodeId


class _Member(msgspec.Struct):
    name: str = ""
    state: str = ""
    under_way: int = 0
    waiting: int = 0
    total: int = 0
    begins_ms: int = 0


class _Class(msgspec.Struct):
    is_late: bool = False


class _Details(msgspec.Struct):
    members: list[_Member] = []
    waiting: int = 0
    classes: list[_Class] = []


def _add_gateway(total: _Details, gateway: _Details) -> _Details:
    """Add the traffic of one more gateway of a self-balancing load balancer to the owner's statistics."""
    parts = defaultdict(_Member, {member.name: member for member in gateway.members})
    members = [
        msgspec.structs.replace(
            member,
            under_way=member.under_way + parts[member.name].under_way,
            waiting=member.waiting + parts[member.name].waiting,
            total=member.total + parts[member.name].total,
        )
        for member in total.members
    ]
    return _Details(members, total.waiting + gateway.waiting, total.classes + gateway.classes)


@dataclass
class _PoolStatus:
    """The most recent status of a pool, as reported by the load balancer that is in service for it."""

    polled_at: float  # The start time of the poll, which sends the placement before it reads the status.
    members: Mapping[str, _Member]
    waiting: int
    is_late: bool  # Whether a request class is missing its response time goal.


class Balancers:
    """Sends the planner's instance placements to the load balancers, and caches their backend status."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._statuses: dict[tuple[HierarchyId, Tag], _PoolStatus] = {}
        self._polled = set[HierarchyId]()  # The pools whose load balancers have been polled at least once.
        self._drains: dict[tuple[HierarchyId, NodeId], DrainProgress] = {}
        self._up_since: dict[tuple[HierarchyId, NodeId], float] = {}  # When each instance was first seen up.
        self._request_stats = defaultdict[PolicySubject, RequestStats](RequestStats)
        self._last_update: tuple[object, float] = None, float("-inf")  # The last placement sent, and when.
        self._name_cache: tuple[Config, dict[tuple[HierarchyId, NodeId], set[str]]] = context.config, {}

    async def update(
        self, pool_states: Mapping[HierarchyId, PoolState], workers: Mapping[NodeId, Worker]
    ) -> None:
        """Send the list of ready instances to the load balancers, and fetch the status of their backends.

        Skip the update if nothing has changed and the previous update is recent.
        """
        served = [(HierarchyId(pool.name), balancers) for pool, balancers in self._served_pools()]
        nodes = {spec.name: spec.nodes for spec in self._context.config.pools}
        up = {
            name: [
                node
                for node in nodes[name]
                if self._is_ready(name, node, pool_states.get(name, PoolState()), workers.get(node))
            ]
            for name, _ in served
        }
        phases = {balancer: self._phase(balancer) for _, balancers in served for balancer in balancers}
        if (up, phases) == self._last_update[0] and self._can_skip_update(pool_states, up):
            return
        self._last_update = (up, phases), self._context.clock.monotonic()
        await asyncio.gather(
            *(
                self._update_pool(name, balancers, up[name], pool_states.get(name, PoolState()))
                for name, balancers in served
            )
        )

    def _can_skip_update(
        self, pool_states: Mapping[HierarchyId, PoolState], up: Mapping[HierarchyId, list[NodeId]]
    ) -> bool:
        """Return whether the last update is recent and no drain, start or rolling change needs another."""
        if self._drains or self._context.clock.monotonic() - self._last_update[1] > IDLE_INTERVAL_S:
            return False
        return not any(
            pool_state.is_rolling
            or not set(pool_state.runs).issubset(up[name])
            or any(self._is_out_of_rotation(name, node) for node in pool_state.runs)
            for name, pool_state in pool_states.items()
            if name in up
        )

    def _is_ready(
        self, name: HierarchyId, node: NodeId, pool_state: PoolState, worker: Worker | None
    ) -> bool:
        """Return whether the load balancers should send clients to a pool's instance on `node`.

        A new instance stays drained for `HEALTH_CHECK_DELAY_S`. Otherwise, a load balancer that has not
        checked it yet would report the backend as down.
        """
        key, now = (name, node), self._context.clock.monotonic()
        states = {
            member.state for status in self._statuses_of(name) for member in self._members_on(*key, status)
        }
        state = worker.instances.get(name, InstanceState.UNKNOWN) if worker is not None else None
        is_probing = worker is not None and worker.heard and state is InstanceState.UNKNOWN
        # The instance may already be serving clients, so keep its state.
        if node not in pool_state.met or is_probing:
            return states.isdisjoint({"draining", "drained"})
        if node not in pool_state.runs or worker is None:
            return False
        if worker.heard and state is not InstanceState.UP:
            self._up_since.pop(key, None)
            return False
        since = self._up_since.setdefault(key, now)
        return "drained" not in states or now - since > HEALTH_CHECK_DELAY_S

    def load(self, name: HierarchyId, instances: int) -> float | None:
        """Return a pool's active and queued requests as a fraction of the capacity of `instances` instances.

        Return None if there are no recent statistics, no instances, or no numeric `max_concurrent_requests`.
        """
        now = self._context.clock.monotonic()
        statuses = [status for status in self._statuses_of(name) if now - status.polled_at < STATUS_TTL_S]
        max_concurrent = next(
            (pool.settings.requests_at_once for pool, _ in self._served_pools() if pool.name == name), None
        )
        if not statuses or not isinstance(max_concurrent, int) or not instances:
            return None
        active = sum(member.under_way for status in statuses for member in status.members.values())
        return (active + sum(status.waiting for status in statuses)) / (max_concurrent * instances)

    def is_late(self, name: HierarchyId) -> bool:
        """Return whether a load balancer recently reported that a request class misses its latency goal."""
        now = self._context.clock.monotonic()
        return any(
            status.is_late for status in self._statuses_of(name) if now - status.polled_at < STATUS_TTL_S
        )

    def with_request_stats(
        self, metrics: Mapping[PolicySubject, HealthMetrics]
    ) -> dict[PolicySubject, HealthMetrics]:
        """Return `metrics` with the request counts and response times that load balancers measured."""
        served, now, merged = (
            {pool.name for pool, _ in self._served_pools()},
            self._context.clock.monotonic(),
            dict(metrics),
        )
        for subject in [subject for subject in self._request_stats if subject.name not in served]:
            del self._request_stats[subject]
        for subject, values in metrics.items():
            if subject.name in served:
                stats = self._request_stats[subject]
                stats.set_age(values.age_ms or 0)
                merged[subject] = replace(
                    values, requests=stats.requests, response_ms=stats.response_time_ms(now)
                )
        return merged

    def still_serves(self, name: HierarchyId, node: NodeId, *, keep_sessions: bool = True) -> bool:
        """Start or advance the drain of an instance that should stop. Return whether it must keep running.

        `keep_sessions` is false if the whole pool stops, so that waiting would not preserve any session.
        """
        pool = next((pool for pool, _ in self._served_pools() if pool.name == name), None)
        if pool is None:
            return False
        limits, now = pool.settings.drain_limits, self._context.clock.monotonic()
        progress = self._drains.get((name, node), DrainProgress(since_s=now))
        progress = self._drains[name, node] = progress.advance(
            limits if keep_sessions else replace(limits, sessions_s=0), self._traffic(name, node), now
        )
        return progress.stage is not Stage.DONE

    def _traffic(self, name: HierarchyId, node: NodeId) -> Traffic | None:
        """Return an instance's traffic through the load balancers in service, or None if it is unknown."""
        statuses = self._statuses_of(name)
        read_at_s = min((status.polled_at for status in statuses), default=math.inf)
        if name not in self._polled or self._context.clock.monotonic() - read_at_s >= STATUS_TTL_S:
            return None
        members = [member for status in statuses for member in self._members_on(name, node, status)]
        return Traffic(
            read_at_s=read_at_s,
            in_flight=sum(member.under_way + member.waiting for member in members),
            total=sum(member.total for member in members),
            has_sessions=any(member.state not in {"down", "drained"} for member in members),
        )

    def drain_stage(self, name: HierarchyId, node: NodeId) -> str:
        """Return the stage of an instance's drain, or "" if the instance is not draining."""
        return self._drains[name, node].stage.value if (name, node) in self._drains else ""

    def as_served(self, worker: Worker) -> Worker:
        """Return `worker` with each instance that is up but not yet receiving clients marked as starting."""
        starting = {
            name: InstanceState.STARTING
            for name, state in worker.instances.items()
            if state is InstanceState.UP and self._is_out_of_rotation(name, worker.node)
        }
        return replace(worker, instances={**worker.instances, **starting}) if starting else worker

    def unhealthy_nodes(self, name: HierarchyId, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return those of `nodes` whose backend fails the health check of every load balancer of the pool.

        Return an empty list if the status from any load balancer is stale.
        """
        now, statuses = self._context.clock.monotonic(), self._statuses_of(name)
        if any(now - status.polled_at >= STATUS_TTL_S for status in statuses):
            return []
        return [
            node
            for node in nodes
            if {member.state for status in statuses for member in self._members_on(name, node, status)}
            == {"down"}
        ]

    def _is_out_of_rotation(self, name: HierarchyId, node: NodeId) -> bool:
        """Return whether an instance's backend is down or drained, other than by a configured drain schedule.

        An instance in a scheduled drain is healthy, so it does not count as starting.
        """
        return any(
            member.state in _WITHOUT_CLIENTS and member.name not in self._scheduled_drains(name)
            for status in self._statuses_of(name)
            for member in self._members_on(name, node, status)
        )

    def _scheduled_drains(self, name: HierarchyId) -> set[str]:
        now = datetime.fromtimestamp(self._context.clock.time(), UTC)
        pools = [pool for pool, _ in self._served_pools() if pool.name == name]
        return {member for pool in pools for member in pool.settings.drained_at(now)}

    def reset_drain(self, name: HierarchyId, node: NodeId) -> None:
        """End the drain of an instance, because it should keep running or has already stopped."""
        self._drains.pop((name, node), None)

    def _served_pools(self) -> Iterator[tuple[Pool, list[_Balancer]]]:
        """Yield each managed pool that a load balancer serves, with that load balancer on each node."""
        managed = {pool_spec.name for pool_spec in self._context.config.pools}
        for spec in self._context.config.cluster.hierarchies:
            for resource in spec.resources:
                parameters = self._context.config.resources[resource.tag].parameters
                pool = next(
                    (getattr(node_parameters, "pool", None) for node_parameters in parameters.values()), None
                )
                for served in pool.with_others if isinstance(pool, Pool) else ():
                    if served.name in managed:
                        yield served, [_Balancer(spec.name, resource.tag, node) for node in spec.nodes]

    def backend_name(self, name: HierarchyId, node: NodeId) -> str:
        """Return the load balancer backend name of a pool's instance on `node`, or "" if it has none."""
        return min(self._backend_names(name, node), default="")

    def _statuses_of(self, name: HierarchyId) -> list[_PoolStatus]:
        return [status for (pool, _), status in self._statuses.items() if pool == name]

    def _members_on(self, name: HierarchyId, node: NodeId, status: _PoolStatus) -> list[_Member]:
        return [
            status.members[backend]
            for backend in self._backend_names(name, node)
            if backend in status.members
        ]

    def _backend_names(self, name: HierarchyId, node: NodeId) -> set[str]:
        """Return the backend names of a pool's instance on `node`. The result is cached per configuration."""
        if self._name_cache[0] is not self._context.config:
            self._name_cache = self._context.config, {}
        cache = self._name_cache[1]
        if (name, node) not in cache:
            cache[name, node] = self._find_backend_names(name, node)
        return cache[name, node]

    def _find_backend_names(self, name: HierarchyId, node: NodeId) -> set[str]:
        addresses = {str(address) for address in self._context.config.guests.get(node, {}).values()}
        members = {
            member.name: member.at
            for pool, _ in self._served_pools()
            if pool.name == name
            for member in pool.settings.each_member()
        }
        return {member for member, endpoint in members.items() if endpoint.host in addresses}

    async def _update_pool(
        self, name: HierarchyId, balancers: list[_Balancer], up: list[NodeId], pool_state: PoolState
    ) -> None:
        """Send a pool's placement to each reachable load balancer, and cache the active one's status."""
        polled_at = self._context.clock.monotonic()
        diverted = [node for (pool, node), drain in self._drains.items() if pool == name and drain.diverts]
        backends = {
            "name": self._join_backend_names(name, up),
            "unknown": self._join_backend_names(name, [node for node in up if node not in pool_state.met]),
            "diverted": self._join_backend_names(name, [node for node in diverted if node not in up]),
        }
        phases = {balancer: phase for balancer in balancers if (phase := self._phase(balancer)) is not None}
        responses = await asyncio.gather(
            *(self._send_placement(balancer, name, backends) for balancer in phases)
        )
        details_by_balancer = {
            balancer: details
            for balancer, details in zip(phases, responses, strict=True)
            if details is not None
        }
        self._update_request_stats(name, up, details_by_balancer)
        key = name, balancers[0].tag
        serving = next((balancer for balancer, phase in phases.items() if phase is Phase.RUNNING), None)
        gateways = list(phases) if key[1] in self._context.config.gateway_nodes() else []
        if serving is None:
            self._statuses.pop(key, None)
        elif details_by_balancer.keys() >= {serving, *gateways}:
            others = [details_by_balancer[gateway] for gateway in gateways if gateway != serving]
            active_details = reduce(_add_gateway, others, details_by_balancer[serving])
            is_late = any(request_class.is_late for request_class in active_details.classes)
            members_by_name = {member.name: member for member in active_details.members}
            self._statuses[key] = _PoolStatus(polled_at, members_by_name, active_details.waiting, is_late)
        else:
            self._statuses.setdefault(key, _PoolStatus(float("-inf"), {}, 0, is_late=False))
        self._polled.add(name)

    def _join_backend_names(self, name: HierarchyId, nodes: Iterable[NodeId]) -> str:
        return " ".join(sorted(member for node in nodes for member in self._backend_names(name, node)))

    def _phase(self, balancer: _Balancer) -> Phase | None:
        """Return the phase of a load balancer's hierarchy, or None if its node is unreachable."""
        return self._context.cluster.phase_on(balancer.node, balancer.hierarchy)

    def _update_request_stats(
        self, name: HierarchyId, up: Iterable[NodeId], details_by_balancer: Mapping[_Balancer, _Details]
    ) -> None:
        now = self._context.clock.monotonic()
        for node in up:
            names, stats = self._backend_names(name, node), self._request_stats[PolicySubject(name, node)]
            for balancer, details in details_by_balancer.items():
                for member in details.members:
                    if member.name in names:
                        source = balancer, member.name
                        stats.update(source, member.total, member.begins_ms, now, under_way=member.under_way)

    async def _send_placement(
        self, balancer: _Balancer, pool: str, backends: Mapping[str, str]
    ) -> _Details | None:
        """Send a pool's placement to one load balancer, and return its status, or None if the request fails.

        In `backends`, "name" lists those that should receive clients, "unknown" those whose worker has not
        reported yet, and "diverted" those whose sessions must go elsewhere, each separated by spaces.
        """
        arguments = ("pool", pool), *backends.items(), ("for_s", str(PLACEMENT_TTL_S))
        response = await self._context.submit(
            AskKit(
                hierarchy=balancer.hierarchy,
                tag=balancer.tag,
                node=balancer.node,
                verb=PLACED,
                arguments=arguments,
            )
        )
        return decode_json(response.text, type=_Details) if response.accepted else None
