"""Checks the target of a planned move, before the owner stops anything.

`move_checks` states which of these checks each cause needs. A move that the core starts, for maintenance,
reach or a switchback, waits until this module has cleared it.

If a move stalls, the check of the access to AWS on both nodes shows whether a rollback would help.

Invariants:
- No check uses an earlier result, except that a recorded problem can postpone a switchback.
- In the check of access, no response counts as no access. In the check for failures, it prevents nothing.
- A slow API is not mistaken for an unavailable one: a check that times out is repeated with longer timeouts.
- Only the move of a running hierarchy from a live owner is checked, so a failover never waits for a check.
- Differences from the owner do not prevent a command, because they are normal while the nodes are patched.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from agent.api.reports.readiness_checks import CHECKS, KIT_CODES, CheckId, Move, identify
from agent.comm.rpc import EMPTY, Method, PeerRpc, PeerUnavailableError, json_of
from agent.config.model import AwsSetup
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.enums import Phase
from agent.core.events import Batch, RollbackAssessed, SwitchbackCleared
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.peer_versions import TOO_OLD
from agent.core.policy.moves import reachability, switchback
from agent.core.policy.moves.move_guards import move_obstacle
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership.eligibility import best_successor, ranked_nodes
from agent.core.policy.planned import maintenance
from agent.core.state import Activity, PlannedArrival
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import CHECK_TIMEOUT_S, MAX_CHECK_S
from agent.executor.starts.preflight import blocking_findings, may_be_repaired, validation_findings
from agent.moves.move_checks import Check, MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves, TargetChecks
from agent.moves.stop_obstacles import Obstacle
from agent.readiness.findings import identify_kit_finding
from agent.readiness.records import Shortfall
from agent.runtime.view import running_owner
from agent.system.clock import boottime_ms
from recovery_kits.contract import Finding, Kit

POLL_INTERVAL_S = 1.0
RETRY_INTERVAL_S = 20.0  # the time between two checks for a postponed move
ASSESS_INTERVAL_S = 10.0  # the time between two assessments of a stalled move's rollback

# The request is the name of a hierarchy, and the response lists the problems.
CHECK_ACCESS = Method("check-access", json_of(str), json_of(list[str]), MAX_CHECK_S + 2.0)
CHECK_OUTAGE = Method("check-outage", json_of(str), json_of(list[str]), MAX_CHECK_S + 2.0)
CHECK_START = Method("check-start", json_of(str), json_of(list[str]), CHECK_TIMEOUT_S + 2.0)


class _FailureRequest(msgspec.Struct, frozen=True):
    """The RPC request for the reasons why the start of a hierarchy would certainly fail."""

    hierarchy: HierarchyId
    calls_aws: bool


CHECK_FAILURES = Method("check-failures", json_of(_FailureRequest), json_of(list[str]), CHECK_TIMEOUT_S + 1.0)
PROBE_CLIENTS = Method("probe-clients", json_of(HierarchyId), EMPTY, CHECK_FAILURES.timeout_s)

_CAUSES = {
    Cause.MAINTENANCE: MoveCause.MAINTENANCE,
    Cause.REACH: MoveCause.REACH,
    Cause.SWITCHBACK: MoveCause.SWITCHBACK,
}


def _describe(node: NodeId, name: HierarchyId, problems: Sequence[str]) -> str:
    return f"{node} is not ready to take over {name}: {'; '.join(problems)}"


class MoveTargets:
    """Both roles of the check: the node that is about to move a hierarchy, and the target."""

    def __init__(
        self,
        node: Node,
        kits: Callable[[], Mapping[Tag, Kit[Any]]],
        *,
        aws: Callable[[], AwsSetup],
        rpc: PeerRpc,
        feed: Callable[[Batch | RollbackAssessed], None],
        emit: Callable[[Notice], None],
        redact: Callable[[str], str],
        failed_trials: Callable[[HierarchyId], Sequence[Shortfall]],
        recorded: Callable[[HierarchyId], Sequence[Shortfall]],
        probe_clients: Callable[[HierarchyId], Awaitable[None]],
        describe_unread: Callable[[], str],
    ) -> None:
        self._describe_unread = describe_unread  # See `OperationRecords.describe_unread`.
        self._failed_trials = failed_trials
        self._recorded = recorded
        self._probe_clients = probe_clients  # See `ClientPathMonitor.probe_before_move`.
        self._node, self._kits, self._rpc, self._feed, self._emit = node, kits, rpc, feed, emit
        self._aws, self._redact = aws, redact
        self._retry_at = dict[HierarchyId, tuple[tuple[Cause, NodeId], float]]()  # for each checked move
        self._maintenance_number = 0
        # Set while a scheduled AWS event leaves no time to wait for the target of a move.
        self.host_event_due = asyncio.Event()
        rpc.register(CHECK_ACCESS, self._find_problems)
        rpc.register(CHECK_OUTAGE, partial(self._find_problems, only_transient=True))
        rpc.register(CHECK_FAILURES, self._find_failures)
        rpc.register(PROBE_CLIENTS, probe_clients)
        rpc.register(CHECK_START, self._find_start_problems)

    async def rejection(
        self, name: HierarchyId, target: NodeId | None, checks: TargetChecks = TargetChecks.ALL
    ) -> str:
        """Return the reason not to move a hierarchy to `target` (None: its successor), or "".

        The result is also "" if the core will reject the move, because the core gives the better reason.
        Without a `target`, a failure counts only if every standby has one, because each is tried in turn.
        """
        context = self._node.context
        if running_owner(context, name) is None:
            return ""
        # Unlike the order for a switchover, this one includes the unsupported peers.
        ranked = ranked_nodes(context, name, Cause.SHUTDOWN, boottime_ms())
        if not (nodes := [node for node in ranked if target in {None, node}]):
            return ""
        if nodes[0] != context.state.me and context.state.peers[nodes[0]].is_unsupported:
            return _describe(nodes[0], name, [TOO_OLD])
        if checks is TargetChecks.PROBE:
            await self._request_probe(nodes[0], name)
            return ""
        checks_access = TargetChecks.ACCESS in checks
        is_checked = checks_access and self._may_call_aws(context.machines[name].spec)
        if is_checked and (problems := await self._check(nodes[0], name)):
            return _describe(nodes[0], name, problems)
        if TargetChecks.FAILURES not in checks:
            return ""
        request = _FailureRequest(name, calls_aws=not checks_access)
        found = await asyncio.gather(*(self._failures_of(node, request) for node in nodes))
        reasons = (_describe(node, name, problems) for node, problems in zip(nodes, found, strict=True))
        return "; ".join(reasons) if all(found) else ""

    async def run(self, moves: PlannedMoves) -> None:
        """Check the targets of the moves that the core wants to start, and of rollbacks, until cancelled."""
        assessments = dict[HierarchyId, asyncio.Task[None]]()
        clearances = dict[HierarchyId, asyncio.Task[None]]()
        async with asyncio.TaskGroup() as group:
            while True:
                assessments = {name: task for name, task in assessments.items() if not task.done()}
                clearances = {name: task for name, task in clearances.items() if not task.done()}
                machines = self._node.context.machines
                self._clear({name: () for name in machines if machines[name].state.switchback_cleared != ()})
                self._note_repeated_command()
                due = dict[Cause, dict[HierarchyId, NodeId]]()
                for name in list(machines):
                    if name not in assessments and (arrival := self._stalled_move(name)) is not None:
                        assessments[name] = group.create_task(self._assess_rollback(name, arrival))
                    if name not in clearances and (move := self._poll_move(name)) is not None:
                        due.setdefault(move[0], {})[name] = move[1]
                for cause, targets in due.items():
                    clearances |= dict.fromkeys(
                        targets, group.create_task(self._check_moves(moves, cause, targets))
                    )
                await asyncio.sleep(POLL_INTERVAL_S)

    def _note_repeated_command(self) -> None:
        """Check and report the postponed moves again if the operator has repeated the maintenance command."""
        record = maintenance.node_record(self._node.state, self._node.state.me)
        if record is not None and record.number != self._maintenance_number:
            self._maintenance_number = record.number
            self._retry_at.clear()

    async def _request_probe(self, node: NodeId, name: HierarchyId) -> None:
        """Let `node` repeat its client probes of a hierarchy. A missing response prevents no move."""
        if node == self._node.state.me:
            await self._probe_clients(name)
        else:
            with suppress(PeerUnavailableError):
                await self._rpc.call(node, PROBE_CLIENTS, name)

    async def _failures_of(self, node: NodeId, request: _FailureRequest) -> list[str]:
        """Return the reasons why a start on `node` would certainly fail, as far as they are known in time."""
        if node == self._node.state.me:
            return await self._find_failures(request)
        try:
            return await self._rpc.call(node, CHECK_FAILURES, request)
        except PeerUnavailableError:
            return []

    async def _find_failures(self, request: _FailureRequest) -> list[str]:
        """Return the findings on this host that would certainly cause the rollback of a move to it."""
        validation = self._validate(request.hierarchy, calls_aws=request.calls_aws, only_fatal=True)
        failures, _ = await asyncio.gather(validation, self._probe_clients(request.hierarchy))
        return failures

    async def _validate(self, name: HierarchyId, *, calls_aws: bool, only_fatal: bool) -> list[str]:
        """Return this host's definite problems with the resources of a hierarchy."""
        context, cluster, kits = self._node.context, self._node.state.cluster, self._kits()
        if (machine := context.machines.get(name)) is None:
            return []
        if reason := self._describe_unread():  # Every start would wait.
            return [reason]
        skipped = () if calls_aws else self._aws_tags(machine.spec)
        specs = (spec for spec in machine.spec.resources if not only_fatal or machine.is_essential(spec))
        tags = [spec.tag for spec in specs if spec.tag not in skipped]
        active = {tag for tag in kits if context.resource_is_active(tag)}

        def is_fatal(tag: Tag, finding: Finding) -> bool:
            # AWS may have denied a read that the start does not need. The check of access judges that.
            is_proved = not finding.access or bool(finding.unreachable) or finding.code in KIT_CODES
            is_listed = is_proved and CHECKS[identify_kit_finding(finding)].effect.move is Move.REFUSED
            return is_listed and not may_be_repaired(cluster, kits, tag, finding, active=active)

        return [
            self._redact(f"{tag}: {finding.problem}")
            for tag, finding in await blocking_findings(cluster, kits, tags, active)
            if not only_fatal or is_fatal(tag, finding)
        ]

    async def _check(self, node: NodeId, name: HierarchyId) -> list[str]:
        """Return the problems with the access of `node` to the AWS objects of a hierarchy."""
        if node == self._node.state.me:
            return await self._find_problems(name)
        try:
            return await self._rpc.call(node, CHECK_ACCESS, name)
        except PeerUnavailableError as error:
            return [str(error)]

    def _stalled_move(self, name: HierarchyId) -> PlannedArrival | None:
        """Return the planned move to this node if it is retrying an AWS resource and can be assessed."""
        machine = self._node.context.machines.get(name)
        if machine is None or (arrival := machine.state.arrival) is None or machine.state.arrived:
            return None
        if arrival.origin not in self._node.state.peers:
            return None
        records = (machine.state.resources[tag] for tag in self._aws_tags(machine.spec))
        is_stalled = any(record.retries and record.activity is not Activity.ACTIVE for record in records)
        return arrival if is_stalled else None

    async def _assess_rollback(self, name: HierarchyId, arrival: PlannedArrival) -> None:
        """Report to the core whether a rollback would help, for as long as the move is stalled.

        This node is checked last, so that the end of a general outage is not mistaken for its own fault.
        """
        helps: bool | None = False  # The previous owner has not proved its access yet.
        self._feed(RollbackAssessed(boottime_ms(), name, helps))
        while self._stalled_move(name) is arrival:
            if await self._check(arrival.origin, name):
                helps = False
            else:
                helps = True if await self._find_problems(name) else None
            if self._stalled_move(name) is arrival:
                self._feed(RollbackAssessed(boottime_ms(), name, helps))
                await asyncio.sleep(ASSESS_INTERVAL_S)
        self._feed(RollbackAssessed(boottime_ms(), name, helps=None))

    def _poll_move(self, name: HierarchyId) -> tuple[Cause, NodeId] | None:
        """Return the cause and the target of a move that waits for its checks, if they are due."""
        if (move := self._wanted_move(name)) is None:
            self._retry_at.pop(name, None)
            return None
        checked, retry_at = self._retry_at.get(name, (None, 0.0))
        return move if move != checked or time.monotonic() >= retry_at else None

    def _wanted_move(self, name: HierarchyId) -> tuple[Cause, NodeId] | None:
        context, at = self._node.context, boottime_ms()
        machine = context.machines[name]
        if machine.phase is not Phase.RUNNING or machine.state.hands_off or machine.state.leaving is not None:
            return None
        if maintenance.must_move_away(context.state, name):
            target = best_successor(context, name, at, cause=Cause.MAINTENANCE)
            if target is not None and not move_obstacle(context, name, Cause.MAINTENANCE, at):
                return Cause.MAINTENANCE, target
        if (target := reachability.handover_target(context, name, at)) is not None:
            return Cause.REACH, target
        since = machine.state.better_since
        is_due = since is not None and at - since >= machine.spec.switchback_after_ms
        target = switchback.preferred_node(context, machine.spec, at) if is_due else None
        return None if target is None else (Cause.SWITCHBACK, target)

    def _clear(self, nodes: Mapping[HierarchyId, tuple[NodeId, ...]]) -> None:
        """Give or withdraw clearances in one step, so that hierarchies that move together stop in order."""
        at = boottime_ms()
        if events := tuple(SwitchbackCleared(at, name, cleared) for name, cleared in nodes.items()):
            self._feed(Batch(at, events))

    async def _check_moves(
        self, moves: PlannedMoves, cause: Cause, targets: Mapping[HierarchyId, NodeId]
    ) -> None:
        """Clear the moves that pass their checks, and emit a notice when one is first postponed."""
        obstacles = await moves.search_owner(list(targets))
        checks = (
            self._objection(moves, cause, name, target, obstacles=obstacles)
            for name, target in targets.items()
        )
        objections = dict(zip(targets, await asyncio.gather(*checks), strict=True))
        for name, text in objections.items():
            if text is not None and name not in self._retry_at:
                effect = notify(boottime_ms(), Kind.STANDBY_NOT_READY, Severity.WARNING, text, hierarchy=name)
                self._emit(effect.notice)
            self._retry_at[name] = (cause, targets[name]), time.monotonic() + RETRY_INTERVAL_S
        self._clear({name: (targets[name],) for name, text in objections.items() if text is None})

    async def _objection(
        self,
        moves: PlannedMoves,
        cause: Cause,
        name: HierarchyId,
        target: NodeId,
        *,
        obstacles: Sequence[Obstacle],
    ) -> Phrase | None:
        """Return the message that postpones a move, or None if the move may start."""
        machine = self._node.context.machines.get(name)
        tags = machine.state.resources if machine is not None else {}
        record = maintenance.node_record(self._node.state, self._node.state.me)
        move = PlannedMove(
            hierarchy=name,
            target=target,
            # `scheduled_events` has waited as long as it could.
            force=record is not None and (record.announced or self.host_event_due.is_set()),
            obstacles=[obstacle for obstacle in obstacles if obstacle.about in {name, *tags}],
        )
        _, failed, reason = await moves.check(_CAUSES[cause], move)
        if failed is None:
            return None
        if failed is Check.OUTAGE:
            return message("move-awaits-aws", why=reason)
        if cause is not Cause.SWITCHBACK:
            return message("move-postponed", why=reason)
        if failed is Check.ACCESS:
            return message("switchback-postponed", why=reason)
        return message("switchback-obstructed", why=reason)

    async def check_outage(self, name: HierarchyId, target: NodeId) -> str:
        """Describe the throttling or the outage of AWS that would stall a start on `target`, or return ""."""
        machine = self._node.context.machines.get(name)
        if machine is None or not self._aws_tags(machine.spec):
            return ""
        try:
            problems = await self._rpc.call(target, CHECK_OUTAGE, name)
        except PeerUnavailableError as error:
            problems = [str(error)]
        return _describe(target, name, problems) if problems else ""

    async def check_findings(self, name: HierarchyId, target: NodeId) -> str:
        """Return why the peer `target` would fail to start a hierarchy, or "" if it knows of no reason."""
        try:
            problems = await self._rpc.call(target, CHECK_START, name)
        except PeerUnavailableError as error:
            problems = [str(error)]
        return _describe(target, name, problems) if problems else ""

    async def _find_start_problems(self, name: str) -> list[str]:
        """Return this host's definite problems with the resources of a hierarchy that do not call AWS."""
        problems = await self._validate(HierarchyId(name), calls_aws=False, only_fatal=False)
        recorded = [*self._failed_trials(HierarchyId(name)), *self._recorded(HierarchyId(name))]
        for shortfall in recorded:
            check = identify(shortfall)
            # The kits have just been asked again.
            if CHECKS[check].effect.move is Move.NO_SWITCHBACK and check is not CheckId.RESOURCE:
                problems.append(shortfall.problem)
        return list(dict.fromkeys(problems))

    def _may_call_aws(self, spec: Hierarchy) -> bool:
        """Return whether a hierarchy may use AWS. A node that cannot run it has no kits to find that out."""
        return self._node.state.me not in spec.nodes or bool(self._aws_tags(spec))

    def _aws_tags(self, spec: Hierarchy) -> list[Tag]:
        kits = self._kits()
        tags = (resource.tag for resource in spec.resources)
        return [tag for tag in tags if tag in kits and kits[tag].aws_services]

    async def _find_problems(self, name: str, *, only_transient: bool = False) -> list[str]:
        """Return the problems with this node's access to the AWS objects of the hierarchy `name`."""
        cluster = self._node.state.cluster
        tags = [tag for spec in cluster.hierarchies if spec.name == name for tag in self._aws_tags(spec)]
        found = await validation_findings(cluster, self._kits(), tags, (), aws=self._aws())
        return [
            f"{tag}: {finding.problem}"
            for tag, finding in found
            if finding.access and not finding.note and not (only_transient and finding.certain)
        ]
