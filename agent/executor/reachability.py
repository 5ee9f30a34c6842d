"""Polls the recovery kits for the network targets that this node can reach, and counts them per hierarchy.

`agent.core.policy.moves.reachability` uses the counts to move a hierarchy to a node that reaches more
targets.

Invariants:
- The core receives an event whenever a hierarchy's count changes.
- If a kit fails or times out, the count is reported as unknown.
- The targets of a `link` with a `comm_path` count as reachable, and are not probed, while that path works.
"""

import asyncio
import logging
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from agent.core.context import NodeContext
from agent.core.enums import PathState, PeerStanding
from agent.core.events import ReachFound
from agent.core.ids import PathId, Tag
from agent.core.messages import ReachabilityReport
from agent.core.model import Hierarchy
from agent.executor.kit_output import separate_error
from agent.system.clock import boottime_ms
from agent.system.log import mark_output
from agent.system.ticks import sleep_until_tick
from recovery_kits.contract import Kit

POLL_INTERVAL_S = 1.0
POLL_TIMEOUT_S = 3.0
# Shorter failures are normal while a kit starts or reloads its program, and are not logged.
WARN_AFTER_POLLS = 15

_log = logging.getLogger(__name__)


class ReachabilityMonitor:
    """Polls `Kit.reach` every second and reports changes in the reachable network targets to the core."""

    def __init__(self, group: asyncio.TaskGroup, feed: Callable[[ReachFound], None]) -> None:
        self._feed = feed
        self._kits: Mapping[Tag, Kit[Any]] = {}
        self._node_context: NodeContext | None = None
        self._errors = dict[Tag, str]()  # The last logged error of each kit whose poll is failing.
        self._failures = Counter[Tag]()  # The number of consecutive failed polls of each kit.
        self._task = group.create_task(self._run(), name="reach")

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """Replace the polled kits with those in `kits` that implement `reach`."""
        self._kits = {tag: kit for tag, kit in kits.items() if type(kit).reach is not Kit.reach}

    def after_step(self, node_context: NodeContext) -> None:
        """Store the core's node context after a step. Polling starts after the first call."""
        self._node_context = node_context

    def abandon(self) -> None:
        """Stop polling, because the agent is exiting."""
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            if (node_context := self._node_context) is not None:
                specs = [
                    spec
                    for spec in node_context.state.cluster.hierarchies
                    if self._needs_poll(node_context, spec)
                ]
                await asyncio.gather(*(self._poll_hierarchy(node_context, spec) for spec in specs))
            await (asyncio.sleep if self._kits else sleep_until_tick)(POLL_INTERVAL_S)

    def _needs_poll(self, node_context: NodeContext, spec: Hierarchy) -> bool:
        """Return whether a hierarchy has a kit to poll, or an earlier count that must be cleared."""
        known = node_context.machines[spec.name].state.reach
        return known is not None or any(resource.tag in self._kits for resource in spec.resources)

    async def _poll_hierarchy(self, node_context: NodeContext, spec: Hierarchy) -> None:
        kits = [self._kits[resource.tag] for resource in spec.resources if resource.tag in self._kits]
        results = [_assume_reachable(node_context, kit) for kit in kits]
        polled = [kit for kit, assumed in zip(kits, results, strict=True) if not assumed]
        found = await asyncio.gather(*map(self._poll_kit, polled))
        reach = _combine([*results, *found])
        for kit, targets in zip(polled, found, strict=True):
            if reach is not None and targets and _watched_path(kit) and not any(targets.values()):
                reach = replace(reach, cut_off=True)
        machine = node_context.machines.get(
            spec.name
        )  # A reload may have removed the hierarchy during the poll.
        if machine is not None and machine.state.reach != reach:
            self._feed(ReachFound(boottime_ms(), spec.name, reach))

    async def _poll_kit(self, kit: Kit[Any]) -> Mapping[str, bool] | None:
        """Return whether each of a kit's targets is reachable, or None if the kit fails or times out."""
        tag = Tag(kit.tools.tag)
        try:
            async with asyncio.timeout(POLL_TIMEOUT_S):
                targets = await kit.reach()
        except TimeoutError:
            reason = f"the kit did not respond within {POLL_TIMEOUT_S:g} s"
        except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
            reason = mark_output(*separate_error(kit, error))
        else:
            self._errors.pop(tag, None)
            self._failures.pop(tag, None)
            return {f"{tag} {name}": reached for name, reached in targets.items()}
        self._failures[tag] += 1
        if self._failures[tag] >= WARN_AFTER_POLLS and reason != self._errors.get(tag):
            _log.warning("%s: cannot determine which network targets are reachable: %s", tag, reason)
            self._errors[tag] = reason
        return None


def _watched_path(kit: Kit[Any]) -> PathId | None:
    return kit.parameters.comm_path if kit.kind == "link" else None


def _assume_reachable(node_context: NodeContext, kit: Kit[Any]) -> dict[str, bool]:
    """Return a kit's targets as reachable if it watches a comm path that is not suspect, or else {}."""
    if (path := _watched_path(kit)) is None:
        return {}
    peers = [peer for peer in node_context.state.peers.values() if peer.standing is PeerStanding.ALIVE]
    if {peer.paths[path].state for peer in peers if path in peer.paths} == {PathState.DOWN}:
        return {}
    return {f"{kit.tools.tag} {target}": True for target in kit.parameters.reach}


def _combine(results: Iterable[Mapping[str, bool] | None]) -> ReachabilityReport | None:
    """Sum the kits' reachability results. Return None if any is unknown or there are no targets."""
    targets = dict[str, bool]()
    for result in results:
        if result is None:
            return None
        targets |= result
    if not targets:
        return None
    fingerprint = zlib.crc32("\n".join(sorted(targets)).encode())
    return ReachabilityReport(reached=sum(targets.values()), asked=len(targets), mark=f"{fingerprint:08x}")
