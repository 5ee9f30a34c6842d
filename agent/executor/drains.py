"""Drains a hierarchy's clients before the first remove action of a planned stop.

Invariants:
- Only the planned stop of a healthy hierarchy waits, and only while this node has authority over it. The step
  in which that ceases to be true releases the remove actions, without waiting for a kit.
- No kit pauses its clients while another kit of the hierarchy is still in the first stage.
- A drain that fails or times out does not fail the stop, and uses none of a remove action's timeout.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

from agent.core.authority.contract import AuthorityStatus
from agent.core.context import NodeContext
from agent.core.effects import StartAction
from agent.core.enums import Action, PeerStanding
from agent.core.events import DrainChanged
from agent.core.ids import HierarchyId, Tag
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal
from agent.executor.kit_output import describe_for_log
from agent.system.clock import boottime_ms
from recovery_kits.sdk.drains import DrainsClients

END_TIMEOUT_S = 10.0

_log = logging.getLogger(__name__)


class _Drain:
    """The drain of one hierarchy."""

    def __init__(self, kits: Mapping[Tag, DrainsClients], on_served: Callable[[], None]) -> None:
        self._kits, self._on_served = kits, on_served  # The callback marks the end of the first stage.
        self.may_remove, self._is_over = asyncio.Event(), asyncio.Event()

    def end(self) -> None:
        """Release the remove actions, and make `run` undo the drain."""
        self.may_remove.set()
        self._is_over.set()

    async def run(self, max_s: float) -> None:
        """Drain all kits concurrently for at most `max_s`, and undo that once `end` has been called."""
        async with asyncio.TaskGroup() as group:
            draining = group.create_task(self._drain_kits(max_s))
            await self._is_over.wait()
            draining.cancel()
        self._on_served()
        for tag, kit in self._kits.items():
            await _supervise(tag, kit.end_drain, END_TIMEOUT_S)

    async def _drain_kits(self, max_s: float) -> None:
        pause_s = max(kit.pause_timeout_s for kit in self._kits.values())
        with suppress(TimeoutError):
            async with asyncio.timeout(max_s):
                async with asyncio.TaskGroup() as group:
                    for tag, kit in self._kits.items():
                        if kit.drain_timeout_s:
                            group.create_task(_supervise(tag, kit.drain, kit.drain_timeout_s))
                self._on_served()
                async with asyncio.TaskGroup() as group:
                    for tag, kit in self._kits.items():
                        if kit.pause_timeout_s:
                            group.create_task(
                                _supervise(tag, partial(kit.pause, pause_s), kit.pause_timeout_s)
                            )
        self._on_served()
        self.may_remove.set()


class ClientDrains:
    """Starts and ends the drains of the kits that implement `DrainsClients`, following the core's state."""

    def __init__(self, group: asyncio.TaskGroup, feed: Callable[[DrainChanged], None]) -> None:
        self._group, self._feed = group, feed
        self._kits = dict[Tag, DrainsClients]()
        self._serving = set[HierarchyId]()  # The hierarchies that were in service after the previous step.
        self._drains = dict[HierarchyId, _Drain]()
        self._tasks = set[asyncio.Task[None]]()

    def use(self, kits: Mapping[Tag, object]) -> None:
        """Replace the set of kits. A drain in progress keeps its old kits."""
        self._kits = {
            tag: kit
            for tag, kit in kits.items()
            if isinstance(kit, DrainsClients) and (kit.drain_timeout_s or kit.pause_timeout_s)
        }

    def after_step(self, context: NodeContext) -> None:
        """Start and end drains. Call this before the actions of the same step start."""
        for name in list(self._drains):
            machine = context.machines.get(name)
            if machine is None or not _is_leaving(context, machine) or _is_urgent(context, machine):
                self._drains.pop(name).end()
        served, self._serving = self._serving, set()
        for name, machine in context.machines.items() if self._kits else ():
            if machine.state.goal is Goal.UP and machine.state.arrived:
                self._serving.add(name)
            elif name in served and _is_leaving(context, machine) and not _is_urgent(context, machine):
                self._start(context, machine)

    async def wait(self, request: StartAction) -> None:
        """Wait until an action may begin. Only a graceful remove waits for its hierarchy's drain."""
        if request.action is Action.REMOVE and (drain := self._drains.get(request.hierarchy)) is not None:
            await drain.may_remove.wait()

    def abandon(self) -> None:
        """Cancel all drains, because the agent is exiting."""
        for task in self._tasks:
            task.cancel()

    def _start(self, context: NodeContext, machine: HierarchyMachine) -> None:
        spec = machine.spec
        if kits := {tag: kit for tag, kit in self._kits.items() if tag in machine.state.resources}:
            reported = False

            def report(*, serving: bool) -> None:
                nonlocal reported
                if serving != reported:
                    reported = serving
                    self._feed(DrainChanged(boottime_ms(), spec.name, serving))

            self._drains[spec.name] = drain = _Drain(kits, partial(report, serving=False))
            report(serving=not _has_failed_client_path(context, machine))
            # The time for which a host shutdown waits is derived from the remove timeouts.
            max_s = spec.remove_ms / 2_000 if context.state.departing else math.inf
            task = self._group.create_task(drain.run(max_s), name=f"drain {spec.name}")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)


def _is_leaving(context: NodeContext, machine: HierarchyMachine) -> bool:
    """Return whether a stop is in progress that has neither been cancelled nor lost all of its successors."""
    leaving, state = machine.state.leaving, context.state
    if leaving is None or machine.state.goal is not Goal.DOWN or machine.is_down or machine.state.stuck:
        return False
    if leaving.successor in {None, state.me} or state.departing:
        return True
    alive = [peer for peer in state.peers if context.peer_status(peer) is PeerStanding.ALIVE]
    reports = (context.peer_report(peer, machine.spec.name) for peer in alive)
    return leaving.successor in alive or any(report is not None and report.eligible for report in reports)


def _has_failed_client_path(context: NodeContext, machine: HierarchyMachine) -> bool:
    """Return whether any node found that an address does not answer. The probes end when a stop begins."""
    paths = list(context.state.client_paths)
    for name, peer in context.state.peers.items():
        if peer.report is not None and context.peer_status(name) is PeerStanding.ALIVE:
            paths += peer.report.client_paths
    return any(path.result == "failed" and path.tag in machine.state.resources for path in paths)


def _is_urgent(context: NodeContext, machine: HierarchyMachine) -> bool:
    """Return whether the hierarchy's stop must not wait for clients."""
    hierarchy, name, state = machine.state, machine.spec.name, context.state
    is_held = context.authority.status(name, state.stepped_at) is AuthorityStatus.HELD
    return (
        not (is_held or context.is_lease_exempt(name))
        or hierarchy.harmless_by is not None
        or hierarchy.ending
        or state.stopping
        or (hierarchy.leaving is not None and not hierarchy.leaving.planned)
        # A handover to a node that reaches more targets counts as planned, but clients are failing.
        or any(failure.hierarchy == name and failure.until > state.stepped_at for failure in state.failures)
        or any(record.failed_why for record in hierarchy.resources.values())
    )


async def _supervise(tag: Tag, method: Callable[[], Awaitable[None]], timeout_s: float) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await method()
    except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
        _log.warning(
            "%s: the drain did not complete, and the stop continues: %s", tag, describe_for_log(error)
        )
