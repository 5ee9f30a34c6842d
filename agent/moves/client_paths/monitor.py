"""Schedules this node's probes of virtual addresses, and combines the results of all nodes.

The owner of a hierarchy probes each target, and so does its first reachable standby. The results travel in
the nodes' reports, from which every node learns which paths have worked.

Invariants:
- No result restarts a resource, or moves one except as described in `returns`.
- Only a path that has worked can fail. It keeps that record when the hierarchy moves or an agent restarts.
- The first two nodes of a hierarchy share that record. A further node, which may be in another network, has
  its own, and probes in advance until its path has worked once.
- A result counts only while the resource and the hierarchy's addresses stay in service on the same owner.
  The separate probes during an operator's restart raise no alarm, and end at their first failure.
- A standby's failed probe counts only while the owner's heartbeats arrive. A lost node has its own alarm.
- A local port is only shown differently. It stays unverified, and is probed like any other.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from itertools import islice
from typing import Any, NamedTuple

from agent.config.toml.host_port import HostPort
from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.enums import RUNS, Action, Health, PeerStanding, Phase
from agent.core.events import ClientPathsProbed
from agent.core.ids import HierarchyId, Instant, NodeId, Tag
from agent.core.messages import ClientPathReport, Report, shorten_reason
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.policy.moves import reachability
from agent.core.policy.planned import maintenance
from agent.core.text.phrases import message
from agent.moves.client_paths.local_ports import listens_only_on_loopback, serves_another_resource
from agent.moves.client_paths.probes import build_probe
from agent.moves.client_paths.returns import MoveReturns
from agent.moves.client_paths.targets import Target, find_targets
from agent.moves.client_paths.verified import PathKey, VerifiedPaths
from agent.moves.planned_moves import PlannedMoves
from agent.readiness.service_records import Probe, ServiceRecords
from agent.runtime.context import ServiceContext
from agent.runtime.view import running_owner
from recovery_kits.contract import Check, Finding, Kit, ServesClients

OK, FAILED, UNKNOWN, UNVERIFIED, PENDING = "ok", "failed", "unknown", "unverified", "pending"
INTERVAL_S, RETRY_S, UNVERIFIED_INTERVAL_S = 10.0, 2.0, 60.0
CONFIRMATIONS = 5  # The consecutive failures after which a path has failed.
# A standby tolerates more failures before its first result, because a new route takes effect with a delay.
INITIAL_CONFIRMATIONS = 10
RESTART_INTERVAL_S = 0.25
# A probe just before a move has this timeout. Its failure counts until the periodic probes have confirmed it.
LAST_PROBE_TIMEOUT_S = 2.0
LAST_PROBE_VALIDITY_MS = 30_000
BATCH_S = 0.1  # The shortest interval between two updates, which each examine every hierarchy.


class _Path(NamedTuple):
    """A target that is in service, and the node that must probe it."""

    hierarchy: HierarchyId
    target: Target
    owner: NodeId
    prober: NodeId
    key: PathKey  # The key under which the path is remembered.
    in_restart: bool = False  # The probes only show whether an operator's restart fails requests.

    @property
    def subject(self) -> str:
        """Return the subject of the path's condition."""
        return f"{self.target.tag} {self.target.endpoint}"

    def report(self, result: str, why: str = "") -> ClientPathReport:
        """Return a report about this path."""
        tag, endpoint, *_ = self.target
        return ClientPathReport(
            tag=tag, host=endpoint.host, port=endpoint.port, owner=self.owner, result=result, why=why
        )


class ClientPathMonitor:
    """Runs one task for each path that this node must probe, and publishes the results."""

    def __init__(
        self,
        context: ServiceContext,
        node: Node,
        get_kits: Callable[[], Mapping[Tag, Kit[Any]]],
        *,
        feed: Callable[[ClientPathsProbed], None],
        redact: Callable[[str], str],
        service: ServiceRecords,
        moves: PlannedMoves,
    ) -> None:
        self._context, self._node, self._get_kits = context, node, get_kits
        self._feed, self._redact, self._service = feed, redact, service
        self._verified = VerifiedPaths(context.state_dir, context.emit)
        self._results = dict[_Path, ClientPathReport]()
        self._failing = set[_Path]()  # The paths whose last probe has failed, even if that is unconfirmed.
        self._failed_before_move = dict[HierarchyId, dict[PathKey, Instant]]()  # See `probe_before_move`.
        self._changed, self._start_lock = asyncio.Event(), asyncio.Lock()
        self._inputs: object = None
        self._obstacles: Sequence[Finding] = ()
        self.returns = MoveReturns(
            context, node, service, moves, failed_probes=self._failed_probes, on_decided=self._changed.set
        )

    def set_obstacles(self, obstacles: Sequence[Finding]) -> None:
        """Replace the known faults outside this host that make virtual addresses on it unreachable."""
        self._obstacles = obstacles

    async def waive_return(self, name: HierarchyId, target: NodeId) -> str:
        """Keep a forced move from being reversed. Return the reason why that has failed, or ""."""
        return await self.returns.waive(name, target)

    async def probe_before_move(self, name: HierarchyId) -> None:
        """Probe a hierarchy that may be about to move here, because a fault may be newer than all results."""
        machine = self._node.context.machines.get(name)
        if machine is None:
            return
        me = self._context.me
        remote = (path for path in self._paths(machine.spec) if path.key.remote and not path.in_restart)
        own = (_path(machine.spec, path.target, path.owner, me) for path in remote if path.owner != me)
        paths = [path for path in own if path.key in self._verified.keys]
        failures = await asyncio.gather(*(self._fails_now(path) for path in paths))
        at = self._context.clock.boottime_ms()
        self._failed_before_move[name] = {
            _baseline_key(path): at for path, has_failed in zip(paths, failures, strict=True) if has_failed
        }
        if (machine := self._node.context.machines.get(name)) is not None:
            self._record_baseline(name, self._paths(machine.spec))

    def after_step(self, node_context: NodeContext) -> None:
        """Schedule an update if the configuration, a node's report or a peer's liveness has changed."""
        state = node_context.state
        peers = [(peer.standing, peer.report) for peer in state.peers.values()]
        inputs = (self._context.config.digest, state.published, peers, self._verified.is_read)
        if inputs != self._inputs:
            self._changed.set()
            self.returns.note_arrivals()
            if self._is_on_trial():  # The next step may already move the hierarchy away.
                self._record_service()
        self._inputs = inputs

    def is_pending(self, name: HierarchyId) -> bool:
        """Return whether a path of a hierarchy has worked before, and has no result since the last start."""
        specs = (spec for spec in self._node.state.cluster.hierarchies if spec.name == name)
        return any(report.result == PENDING for spec in specs for _, report in self.results(spec))

    def has_worked_here(self, name: HierarchyId) -> bool:
        """Return whether this node owns a hierarchy, and probes a path to it that can fail."""
        return any(
            path.hierarchy == name and not path.key.remote and path.key in self._verified.keys
            for path in self._results
        )

    def results(self, spec: Hierarchy) -> list[tuple[NodeId, ClientPathReport]]:
        """Return each current result for a hierarchy together with its prober, the owner's first."""
        results = [
            (path.prober, found or path.report(PENDING))
            for path in self._paths(spec)
            if (found := self._reported(path)) or path.key in self._verified.keys
        ]
        # Only the owner sees the listeners, so its finding also applies to the standby's path.
        local = {(report.tag, report.host, report.port) for _, report in results if report.is_local}
        if not local:
            return results
        local -= {(key.tag, key.host, key.port) for key in self._verified.keys}
        return [
            (prober, replace(report, is_local=(report.tag, report.host, report.port) in local))
            for prober, report in results
        ]

    async def run(self) -> None:
        """Start and stop the probes to match the cluster's state, until cancelled."""
        await self._verified.load()
        tasks = dict[_Path, asyncio.Task[None]]()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._verified.run())
            while True:
                self._changed.clear()
                specs = self._node.state.cluster.hierarchies
                wanted = set[_Path]()
                for spec in specs:
                    paths = list(self._paths(spec))
                    wanted.update(self._own_paths(spec, paths))
                    self._record_baseline(spec.name, paths)
                self._failing &= wanted
                for path in tasks.keys() - wanted:
                    tasks.pop(path).cancel()
                    self._announce_drop(path)
                for path in wanted - tasks.keys():
                    tasks[path] = group.create_task(self._probe(path), name=f"client path {path.subject}")
                self._results = {path: result for path, result in self._results.items() if path in wanted}
                self._publish()
                self._remember(specs)
                self._record_service()
                await asyncio.sleep(BATCH_S)
                await self._changed.wait()

    def _record_baseline(self, name: HierarchyId, paths: Iterable[_Path]) -> None:
        """Record which paths answer, for the comparison after the hierarchy's next move."""
        answers = dict[PathKey, bool]()
        earliest = self._context.clock.boottime_ms() - LAST_PROBE_VALIDITY_MS
        failed = {key for key, at in self._failed_before_move.get(name, {}).items() if at > earliest}
        for path in paths:
            report = self._results.get(path) or self._reported(path)
            if report is not None and report.result in {OK, FAILED, PENDING} and not path.in_restart:
                key = _baseline_key(path)
                answers[key] = report.result == OK and path not in self._failing and key not in failed
        self.returns.observe(name, answers, self._verified.keys)

    async def _fails_now(self, path: _Path) -> bool:
        if (kit := self._get_kits().get(path.target.tag)) is None:
            return False
        try:
            async with asyncio.timeout(LAST_PROBE_TIMEOUT_S):
                check = await build_probe(path.target, kit.tools)()
        except TimeoutError:
            return True
        return check.health is Health.FAILED

    def _set_failing(self, path: _Path, *, is_failing: bool) -> None:
        if is_failing != (path in self._failing):
            self._failing ^= {path}
            self._changed.set()

    def _running_here(self) -> Iterator[Hierarchy]:
        specs, me = self._node.state.cluster.hierarchies, self._context.me
        return (spec for spec in specs if running_owner(self._node.context, spec.name) == me)

    def _failed_probes(self, name: HierarchyId) -> list[Probe]:
        """Return the probes that have failed to reach a hierarchy which is running on this node."""
        results = (
            found for spec in self._running_here() if spec.name == name for found in self.results(spec)
        )
        return [(node, path.tag, path.host, path.port) for node, path in results if path.result == FAILED]

    def _is_on_trial(self) -> bool:
        """Return whether this node runs a hierarchy with an address, and has not passed its trial yet."""
        service = self._service
        return any(
            not service.has_passed(spec.name) and any(resource.is_address for resource in spec.resources)
            for spec in self._running_here()
        )

    def _record_service(self) -> None:
        """Report the failed paths to this node, and the hierarchies that answer on it."""
        if not self._verified.is_read:
            return
        answering = dict[HierarchyId, bool]()
        for spec in self._running_here():
            self._service.begin_trial(spec.name)
            results, tags = self.results(spec), {resource.tag for resource in spec.resources}
            for node, report in results:
                if report.result == OK:
                    self._service.record_success(spec.name, (node, report.tag, report.host, report.port))
            if failed := [(node, report) for node, report in results if report.result == FAILED]:
                node, report = failed[0]
                address = str(HostPort(report.host, report.port))
                text = message("shortfall-trial", tag=report.tag, node=node, address=address, why=report.why)
                if not self.returns.was_cut_off(spec.name, node):
                    self._service.record_failure(spec.name, text)
                self.returns.has_failed.set()
                continue
            # The owner's own probe does not pass its firewall, so it cannot replace that of a standby.
            expected = {key.remote for key in self._verified.keys if key.tag in tags}
            tested = {node != self._context.me for node, report in results if report.result == OK}
            is_undecided = any(report.result in {UNKNOWN, PENDING} for _, report in results)
            if self._service.has_passed(spec.name) or ((tested or not expected) and not is_undecided):
                answering[spec.name] = expected <= tested
        self._service.record_service(answering)

    def _announce_drop(self, path: _Path) -> None:
        """Log that a faulty path is no longer probed, which ends its outage in the availability report."""
        if path in self._results and self._results[path].result in {FAILED, UNKNOWN}:
            tag, endpoint, *_ = path.target
            text = message("client-path-dropped", tag=tag, address=str(endpoint), node=path.prober)
            self._context.emit(Kind.CLIENT_PATH_DROPPED, Severity.INFO, text)

    def _announce_delay(self, path: _Path, delay_ms: int) -> None:
        """Log that a path has answered late after a start, which lengthens the reported outage."""
        tag, address, seconds = path.target.tag, str(path.target.endpoint), round(delay_ms / 1_000)
        text = message("client-path-late", tag=tag, address=address, node=path.prober, seconds=seconds)
        self._context.emit(Kind.CLIENT_PATH_OK, Severity.INFO, text)

    def _publish(self) -> None:
        for kind in (Kind.CLIENT_PATH_FAILED, Kind.CLIENT_PATH_UNKNOWN):
            self._context.conditions.retain(kind, {path.subject for path in self._results})
        results = tuple(
            replace(report, returns_to=self.returns.target(path.hierarchy))
            for path, report in self._results.items()
        )
        if results != self._node.state.client_paths:
            self._feed(ClientPathsProbed(self._context.clock.boottime_ms(), results))

    def _remember(self, specs: Sequence[Hierarchy]) -> None:
        """Add the paths that any node knows to have worked, and forget those that are not configured."""
        spec_of = {resource.tag: spec for spec in specs for resource in spec.resources}
        known = self._verified.keys | {
            _key(
                spec_of[report.tag],
                report.tag,
                HostPort(report.host, report.port),
                owner=report.owner,
                prober=node,
            )
            for node in self._node.state.cluster.nodes
            for report in self._reported_by(node)
            if report.result != UNVERIFIED and report.tag in spec_of
        }
        configured = (
            _key(spec, target.tag, target.endpoint, owner=owner, prober=prober)
            for spec in (specs if known else ())
            for owner in spec.nodes
            for target in self._targets(spec, owner)
            for prober in (spec.nodes if self._probes_remotely(spec) else [owner])
        )
        self._verified.replace(known.intersection(configured))

    def _own_paths(self, spec: Hierarchy, paths: Iterable[_Path]) -> Iterator[_Path]:
        """Yield the paths that this node must probe, and those that it has yet to verify as a stand-in."""
        me = self._context.me
        for path in paths:
            if path.prober == me:
                yield path
            elif path.key.remote and me in spec.nodes and not path.in_restart:
                own = _path(spec, path.target, path.owner, me)
                if own.key.stand_in and own.key not in self._verified.keys:
                    yield own

    def _paths(self, spec: Hierarchy) -> Iterator[_Path]:
        """Yield the paths of a hierarchy that any node must probe now."""
        if (owner := self._context.cluster.owner_of(spec.name)) is None:
            return
        tags = self._serving(spec)
        yield from self._restart_paths(spec, owner, tags)
        targets = self._targets(spec, owner) if tags else ()
        local = [_path(spec, target, owner, owner) for target in targets if target.tag in tags]
        yield from local
        if (standby := self._remote_prober(spec, owner)) is not None:
            for path in local:  # A failure on the owner needs no second alarm.
                if (report := self._reported(path)) is None or report.result != FAILED:
                    yield _path(spec, path.target, owner, standby)

    def _restart_paths(self, spec: Hierarchy, owner: NodeId, serving: set[Tag]) -> Iterator[_Path]:
        """Yield a path that has worked, preferably a standby's, to each target that a restart interrupts."""
        core, is_mine = self._node.context, owner == self._context.me
        state = (
            core.machines[spec.name].state
            if is_mine
            else self._report_of(owner) and core.peer_report(owner, spec.name)
        )
        if not (state and state.restart and state.restart.pending):
            return
        probers = [node for node in (self._remote_prober(spec, owner), owner) if node]
        for target in (target for target in self._targets(spec, owner) if target.tag not in serving):
            paths = (_path(spec, target, owner, prober)._replace(in_restart=True) for prober in probers)
            yield from islice((path for path in paths if path.key in self._verified.keys), 1)

    def _remote_prober(self, spec: Hierarchy, owner: NodeId) -> NodeId | None:
        """Return the standby that must probe a hierarchy, or None if there is none."""
        nodes = spec.nodes if self._probes_remotely(spec) else ()
        return next((node for node in nodes if node != owner and self._is_prober(node, spec.name)), None)

    def _find_obstacle(self, path: _Path) -> str:
        """Return a known fault that the owner's probe cannot see, as that probe never leaves the host."""
        if not self._obstacles or path.key.remote:
            return ""
        address = ip_address(path.target.endpoint.host)
        return next(
            (found.problem for found in self._obstacles if address in ip_network(found.unreachable)), ""
        )

    def _probes_remotely(self, spec: Hierarchy) -> bool:
        return spec.name not in self._context.config.client_probes

    def _is_prober(self, standby: NodeId, name: HierarchyId) -> bool:
        """Return whether a standby can probe, and no planned work may be disturbing its network."""
        if (report := self._report_of(standby)) is None:
            return False
        core, owner = self._node.context, self._context.cluster.owner_of(name)
        if reachability.is_cut_off(core, name, standby) and reachability.lead(core, name, standby, owner) < 0:
            return False  # Its probes would blame the owner for the standby's own fault.
        if not (report.departing or maintenance.node_record(self._node.state, standby)):
            return True
        # Such a node is eligible only during its handover, and the planned work waits for that.
        return any(part.eligible for part in report.hierarchies if part.register.hierarchy == name)

    def _serving(self, spec: Hierarchy) -> set[Tag]:
        """Return the resources of a hierarchy that should answer clients, according to the owner."""
        core, owner = self._node.context, self._context.cluster.owner_of(spec.name)
        addresses = {resource.tag for resource in spec.resources if resource.is_address}
        if not addresses or owner is None or self._report_of(owner) is None:
            return set()
        phase = self._context.cluster.phase_on(owner, spec.name)
        if phase is not Phase.RUNNING or maintenance.hierarchy_record(core.state, spec.name):
            return set()
        of_peer = core.peer_report(owner, spec.name) if owner != self._context.me else None
        tags = {
            resource.tag
            for resource in (of_peer.resources if of_peer else core.machines[spec.name].reports())
            if resource.state in RUNS and resource.action in {None, Action.CHECK, Action.REASSERT}
        }
        return tags if addresses <= tags else set()

    def _targets(self, spec: Hierarchy, owner: NodeId) -> Iterable[Target]:
        config = self._context.config
        if config.client_probes.get(spec.name) == "off":
            return ()
        return find_targets(config, spec, owner, observed_ports=partial(self._observed_ports, owner))

    def _observed_ports(self, owner: NodeId, tag: Tag) -> list[int]:
        """Return the port of a resource that has none configured.

        The port that has worked takes precedence, because clients still use it if a new owner has another.
        """
        worked = {key.port for key in self._verified.keys if key.tag == tag}
        if owner != self._context.me:
            reports = (report for report in self._reported_by(owner) if report.owner == owner)
            return sorted({report.port for report in reports if report.tag == tag} or worked)
        kit: object = self._get_kits().get(tag)
        detected = kit.detected_port() if isinstance(kit, ServesClients) else None
        return [detected] if detected and (detected in worked or not worked) else sorted(worked)

    def _report_of(self, node: NodeId) -> Report | None:
        """Return the report of a node that is reachable, or None."""
        state = self._node.state
        if (peer := state.peers.get(node)) is None:
            return state.published if node == state.me else None
        return peer.report if peer.standing is PeerStanding.ALIVE else None

    def _reported_by(self, node: NodeId) -> tuple[ClientPathReport, ...]:
        return report.client_paths if (report := self._report_of(node)) else ()

    def _reported(self, path: _Path) -> ClientPathReport | None:
        wanted = (path.target.tag, path.target.endpoint.host, path.target.endpoint.port, path.owner)
        for report in self._reported_by(path.prober):
            if (report.tag, report.host, report.port, report.owner) == wanted:
                return report
        return None

    async def _probe(self, path: _Path) -> None:
        """Probe one path until cancelled."""
        tag, _, settings, *_ = path.target
        if (kit := self._get_kits().get(tag)) is None:
            return  # The resource has just been deleted.
        probe, clock, failures = build_probe(path.target, kit.tools), self._context.clock, 0
        # The resource's own health check must find a failure of the application first.
        confirmations = max(CONFIRMATIONS, settings.fall + 2 if settings else 0)
        interval_s = max(INTERVAL_S, settings.interval_ms / 1_000 if settings else 0)
        failing_since = clock.boottime_ms()
        while True:
            async with self._start_lock:  # The event loop serves heartbeats between any two probes.
                await asyncio.sleep(0)
            started_at, obstacle = clock.boottime_ms(), self._find_obstacle(path)
            check = Check.failed(obstacle) if obstacle else await probe()
            if check.health is Health.OK:
                if failures > 1 and path in self._results and self._results[path].result == PENDING:
                    self._announce_delay(path, started_at - failing_since)
                failures = 0
                self._set_failing(path, is_failing=False)
                self._record(path, OK, check)
                await asyncio.sleep(RESTART_INTERVAL_S if path.in_restart else interval_s)
                continue
            if path.in_restart:
                self._record(path, PENDING, check)
                return
            failing_since = failing_since if failures else started_at
            is_pending = path not in self._results or self._results[path].result == PENDING
            if is_pending and path.key in self._verified.keys:
                self._record(path, PENDING, check)
            await asyncio.sleep(max(RETRY_S - (clock.boottime_ms() - started_at) / 1_000, 0))
            if not self._has_heard(path.owner, since=started_at):
                continue
            failures += 1
            self._set_failing(path, is_failing=check.health is Health.FAILED)
            if path.key not in self._verified.keys:
                self._record(path, UNVERIFIED, check, is_local=await self._is_local(path))
                await asyncio.sleep(UNVERIFIED_INTERVAL_S if failures >= INITIAL_CONFIRMATIONS else 0)
            elif failures >= (INITIAL_CONFIRMATIONS if path.key.remote and is_pending else confirmations):
                self._record(
                    path,
                    FAILED if check.health is Health.FAILED else UNKNOWN,
                    check,
                    clock.boottime_ms() - failing_since,
                )

    async def _is_local(self, path: _Path) -> bool:
        """Return whether this node runs a target whose port serves only another resource, on loopback."""
        specs = (spec for spec in self._node.state.cluster.hierarchies if spec.name == path.hierarchy)
        return (
            not path.key.remote
            and any(serves_another_resource(spec, path.target.tag) for spec in specs)
            and await listens_only_on_loopback(path.target.endpoint.port)
        )

    def _has_heard(self, node: NodeId, *, since: Instant) -> bool:
        peer = self._node.state.peers.get(node)
        return peer is None or any(path.heard_at >= since for path in peer.paths.values())

    def _record(
        self, path: _Path, result: str, check: Check, failing_ms: int = 0, *, is_local: bool = False
    ) -> None:
        """Store a changed result, and raise or end the alarm."""
        report = replace(path.report(result, shorten_reason(self._redact(check.why))), is_local=is_local)
        if self._results.get(path) == report:
            return
        self._results[path] = report
        self._changed.set()
        conditions, tag = self._context.conditions, path.target.tag
        address, node = str(path.target.endpoint), path.prober
        if result == OK:
            conditions.clear(
                Kind.CLIENT_PATH_FAILED,
                path.subject,
                message("client-path-ok", tag=tag, address=address, node=node),
            )
        elif result == FAILED:
            text = message(
                "client-path-failed",
                tag=tag,
                address=address,
                node=node,
                owner=path.owner,
                why=report.why,
                seconds=round(failing_ms / 1_000),
            )
            conditions.set(Kind.CLIENT_PATH_FAILED, path.subject, text, hierarchy=path.hierarchy, tag=tag)
        if result == UNKNOWN:
            text = message("client-path-unknown", tag=tag, address=address, node=node, why=report.why)
            conditions.set(Kind.CLIENT_PATH_UNKNOWN, path.subject, text, hierarchy=path.hierarchy, tag=tag)
        else:
            conditions.clear(Kind.CLIENT_PATH_UNKNOWN, path.subject)


def _path(spec: Hierarchy, target: Target, owner: NodeId, prober: NodeId) -> _Path:
    key = _key(spec, target.tag, target.endpoint, owner=owner, prober=prober)
    return _Path(spec.name, target, owner, prober, key)


def _baseline_key(path: _Path) -> PathKey:
    """Return the key under which a path is compared across a move, which names no stand-in."""
    endpoint = path.target.endpoint
    return PathKey(path.target.tag, endpoint.host, endpoint.port, path.key.remote)


def _key(spec: Hierarchy, tag: Tag, endpoint: HostPort, *, owner: NodeId, prober: NodeId) -> PathKey:
    stand_in = "" if prober in (owner, *spec.nodes[:2]) else prober
    return PathKey(tag, endpoint.host, endpoint.port, prober != owner, stand_in)
