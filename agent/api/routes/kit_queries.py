"""Fetches the details that a kit reports about its resource (`Kit.details`) from any node.

Invariants:
- Every query ends within `ASK_WITHIN_S`, with the kit's response or the reason why there is none.
- Nodes are queried concurrently. A node that does not respond is reported, and hides no other response.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from agent.api.analysis.mirror_warnings import remarks
from agent.api.analysis.replicas import mirrors_known
from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport, read_details
from agent.api.routes.core_commands import CoreCommands
from agent.api.views.facade import Facade
from agent.core.admin.routing import DETAILS
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit

ASK_WITHIN_S = 6.0  # above the limit for another node's answer, below that for an answer of the API
MOST_AT_ONCE = 8  # questions to one node; its agent takes 16


class KitAsking:
    """The questions that one request leads to, side by side."""

    def __init__(self, core: CoreCommands) -> None:
        self._core = core
        self._gates = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(MOST_AT_ONCE))

    async def details(self, hierarchy: str, tag: str, node: str) -> AnswerReport:
        """Accepted: the kit's own JSON."""
        command = AskKit(hierarchy=HierarchyId(hierarchy), tag=Tag(tag), node=NodeId(node), verb=DETAILS)
        try:
            async with asyncio.timeout(ASK_WITHIN_S), self._gates[node]:
                return await self._core.command(command)
        except TimeoutError:
            return AnswerReport(accepted=False, text=f"no answer within {ASK_WITHIN_S:g} s")


async def all_mirrors(reports: Facade, core: CoreCommands, tag: str | None = None) -> list[MirrorReport]:
    """Every replicated resource, or the one of that tag, as all its nodes see it."""
    return await _mirrors(reports, core, reports.status(), tag, only_node=None)


async def own_mirrors(reports: Facade, core: CoreCommands, status: StatusReport) -> list[MirrorReport]:
    """Every replicated resource as this node alone sees it: nobody else is asked."""
    return await _mirrors(reports, core, status, None, only_node=status.node)


async def _mirrors(
    reports: Facade, core: CoreCommands, status: StatusReport, tag: str | None, *, only_node: str | None
) -> list[MirrorReport]:
    asking = KitAsking(core)

    async def look(mirror: MirrorReport, node: str) -> MirrorDetails | str:
        if only_node not in {None, node}:
            return "not asked"
        return _read(await asking.details(mirror.hierarchy, mirror.tag, node))

    async with asyncio.TaskGroup() as group:
        asked = {
            (mirror.tag, node): group.create_task(look(mirror, node))
            for mirror in mirrors_known(status, tag)
            for node in mirror.nodes
        }
    # Kits may have taken seconds to answer: what the register says beside it is of the same moment.
    now = status if only_node is not None else reports.status()
    return [_with_details(each, asked) for each in mirrors_known(now, tag)]


def _with_details(
    mirror: MirrorReport, asked: Mapping[tuple[str, str], asyncio.Task[MirrorDetails | str]]
) -> MirrorReport:
    nodes = dict[str, MirrorOnNode]()
    for node, known in mirror.nodes.items():
        task = asked.get((mirror.tag, node))
        told = task.result() if task is not None else "not asked"  # it has just been configured
        if isinstance(told, str):
            nodes[node] = replace(known, trouble=told)
        else:
            nodes[node] = replace(
                known, details=replace(told, legs=[_counted(mirror, leg) for leg in told.legs])
            )
    report = replace(mirror, nodes=nodes)
    return replace(report, remarks=list(remarks(report)))


def _counted(mirror: MirrorReport, leg: LegDetails) -> LegDetails:
    """A copy that is complete is in sync once voters know it, and not a moment before; it lacks nothing."""
    if leg.state != "in-sync" or leg.node in mirror.in_sync:
        return leg
    return replace(leg, state="copying", bytes_left=0, lag_bytes=leg.lag_bytes or 0, lag_s=leg.lag_s or 0)


def _read(answer: AnswerReport) -> MirrorDetails | str:
    """What the kit tells, or why it doesn't."""
    if not answer.accepted:
        return answer.text
    try:
        return read_details(answer.text)
    except ValueError as error:
        return str(error)
