"""Checks that the target of a planned move has access to AWS, before the owner stops anything.

If the move then stalls, the same check on both nodes shows whether a rollback would help. An automatic
switchback waits for this check, for the owner's search for obstacles (`stop_obstacles`), and until the
target's kits find nothing that would make the start fail, and the target has no failed trial on record.

Invariants:
- The target calls AWS for every check; no earlier result is used. No response counts as no access.
- A slow API is not mistaken for an unavailable one: a check that times out is repeated with longer timeouts.
- Only the move of a running hierarchy from a live owner is checked, so a failover never waits for a check.
- Differences from the owner do not prevent a move, because they are normal while the nodes are patched.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from agent.comm.rpc import Method, PeerRpc, PeerUnavailableError, json_of
from agent.config.model import AwsSetup
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.enums import Phase, Switchback
from agent.core.events import RollbackAssessed, SwitchbackCleared
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.phrases import message
from agent.core.policy import switchback
from agent.core.policy.eligibility import ranked_nodes
from agent.core.policy.move_rules import Cause
from agent.core.protocol_version import START_CHECK_VERSION, TARGET_CHECK_VERSION
from agent.core.state import Activity, PlannedArrival
from agent.executor.check_runner import CHECK_TIMEOUT_S, MAX_CHECK_S
from agent.executor.preflight import blocking_findings, validation_findings
from agent.runtime.readiness_records import Shortfall
from agent.runtime.stop_obstacles import Obstacle, describe_certain, find_none
from agent.runtime.view import running_owner
from agent.system.clock import boottime_ms
from recovery_kits.contract import Kit

POLL_INTERVAL_S = 1.0
RETRY_INTERVAL_S = 20.0  # the time between two checks for a postponed switchback
ASSESS_INTERVAL_S = 10.0  # the time between two assessments of a stalled move's rollback

# The request is the name of a hierarchy, and the response lists the problems.
CHECK_ACCESS = Method("check-access", json_of(str), json_of(list[str]), MAX_CHECK_S + 2.0)
CHECK_START = Method("check-start", json_of(str), json_of(list[str]), CHECK_TIMEOUT_S + 2.0)


class MoveTargets:
    """Both roles of the check: the node that is about to move a hierarchy, and the target."""

    def __init__(
        self,
        node: Node,
        kits: Callable[[], Mapping[Tag, Kit[Any]]],
        *,
        aws: Callable[[], AwsSetup],
        rpc: PeerRpc,
        feed: Callable[[SwitchbackCleared | RollbackAssessed], None],
        emit: Callable[[Notice], None],
        find_obstacles: Callable[[Sequence[HierarchyId]], Awaitable[list[Obstacle]]] = find_none,
        redact: Callable[[str], str] = str,
        failed_trials: Callable[[HierarchyId], Sequence[Shortfall]] = lambda _name: (),
    ) -> None:
        self._failed_trials = failed_trials
        self._node, self._kits, self._rpc, self._feed, self._emit = node, kits, rpc, feed, emit
        self._aws, self._find_obstacles, self._redact = aws, find_obstacles, redact
        self._retry_at = dict[HierarchyId, float]()  # for each postponed switchback
        rpc.register(CHECK_ACCESS, self._find_problems)
        rpc.register(CHECK_START, self._find_start_problems)

    async def rejection(self, name: HierarchyId, target: NodeId | None) -> str:
        """Return the reason not to move a hierarchy to `target` (None: its successor), or "".

        The result is also "" if the core will reject the move, because the core gives the better reason.
        """
        state, context = self._node.state, self._node.context
        if running_owner(context, name) is None:
            return ""
        ranked = ranked_nodes(context, name, Cause.OPERATOR, boottime_ms())
        target = next((node for node in ranked if target in {None, node}), None)
        if target is None or not self._may_call_aws(state.cluster.hierarchy(name)):
            return ""
        if target != state.me and state.peers[target].vocabulary < TARGET_CHECK_VERSION:
            return ""
        problems = await self._check(target, name)
        return f"{target} is not ready to take over {name}: {'; '.join(problems)}" if problems else ""

    async def run(self) -> None:
        """Check the targets of due switchbacks and of possible rollbacks, until cancelled."""
        assessments = dict[HierarchyId, asyncio.Task[None]]()
        switchbacks = dict[HierarchyId, asyncio.Task[None]]()
        async with asyncio.TaskGroup() as group:
            while True:
                assessments = {name: task for name, task in assessments.items() if not task.done()}
                switchbacks = {name: task for name, task in switchbacks.items() if not task.done()}
                for name in list(self._node.context.machines):
                    if name not in assessments and (arrival := self._stalled_move(name)) is not None:
                        assessments[name] = group.create_task(self._assess_rollback(name, arrival))
                    if name not in switchbacks and (target := self._poll_switchback(name)) is not None:
                        switchbacks[name] = group.create_task(self._clear_switchback(name, target))
                await asyncio.sleep(POLL_INTERVAL_S)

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
        origin = self._node.state.peers.get(arrival.origin)
        if origin is None or origin.vocabulary < TARGET_CHECK_VERSION:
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

    def _poll_switchback(self, name: HierarchyId) -> NodeId | None:
        """Withdraw an earlier clearance, and return the target if a switchback is due to be checked."""
        context, at = self._node.context, boottime_ms()
        machine = context.machines[name]
        spec, since = machine.spec, machine.state.better_since
        needs_check = spec.switchback is Switchback.AUTOMATIC
        if machine.state.switchback_cleared != (idle := () if needs_check else None):
            self._feed(SwitchbackCleared(at, name, idle))
        if not needs_check or since is None or machine.phase is not Phase.RUNNING or machine.state.hands_off:
            self._retry_at.pop(name, None)
            return None
        if at - since < spec.switchback_after_ms or time.monotonic() < self._retry_at.get(name, 0.0):
            return None
        return switchback.preferred_node(context, spec, at) if machine.state.leaving is None else None

    async def _clear_switchback(self, name: HierarchyId, target: NodeId) -> None:
        obstacles = describe_certain(await self._find_obstacles([name]))
        obstacles = obstacles or await self._start_obstacle(name, target)
        reason = obstacles or await self.rejection(name, target)
        if not reason:
            self._feed(SwitchbackCleared(boottime_ms(), name, (target,)))
        elif name not in self._retry_at:
            text = (
                message("switchback-obstructed", why=reason)
                if obstacles
                else message("switchback-postponed", why=reason)
            )
            self._emit(
                notify(boottime_ms(), Kind.STANDBY_NOT_READY, Severity.WARNING, text, hierarchy=name).notice
            )
        self._retry_at[name] = time.monotonic() + RETRY_INTERVAL_S

    async def _start_obstacle(self, name: HierarchyId, target: NodeId) -> str:
        """Return why the peer `target` would fail to start a hierarchy, or "" if it knows of no reason."""
        if self._node.state.peers[target].vocabulary < START_CHECK_VERSION:
            return ""
        try:
            problems = await self._rpc.call(target, CHECK_START, name)
        except PeerUnavailableError as error:
            problems = [str(error)]
        return f"{target} is not ready to take over {name}: {'; '.join(problems)}" if problems else ""

    async def _find_start_problems(self, name: str) -> list[str]:
        """Return this host's definite problems with the resources of a hierarchy that do not call AWS."""
        cluster, kits = self._node.state.cluster, self._kits()
        tags = [
            resource.tag for spec in cluster.hierarchies if spec.name == name for resource in spec.resources
        ]
        local = [tag for tag in tags if tag in kits and not kits[tag].aws_services]
        active = {tag for tag in kits if self._node.context.resource_is_active(tag)}
        found = await blocking_findings(cluster, kits, local, active)
        problems = [self._redact(f"{tag}: {finding.problem}") for tag, finding in found]
        return problems + [trial.problem for trial in self._failed_trials(HierarchyId(name))]

    def _may_call_aws(self, spec: Hierarchy) -> bool:
        """Return whether a hierarchy may use AWS. A node that cannot run it has no kits to find that out."""
        return self._node.state.me not in spec.nodes or bool(self._aws_tags(spec))

    def _aws_tags(self, spec: Hierarchy) -> list[Tag]:
        kits = self._kits()
        tags = (resource.tag for resource in spec.resources)
        return [tag for tag in tags if tag in kits and kits[tag].aws_services]

    async def _find_problems(self, name: str) -> list[str]:
        """Return the problems with this node's access to the AWS objects of the hierarchy `name`."""
        cluster = self._node.state.cluster
        tags = [tag for spec in cluster.hierarchies if spec.name == name for tag in self._aws_tags(spec)]
        found = await validation_findings(cluster, self._kits(), tags, (), aws=self._aws())
        return [f"{tag}: {finding.problem}" for tag, finding in found if finding.access and not finding.note]
