"""Asks the nodes what their kits tell of replicated data.

Keeps: nodes are asked side by side; one that doesn't answer is told as such and hides nothing of the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec.structs import replace

from agent.api.commands import CoreCommands
from agent.api.copies import mirrors_known
from agent.api.facade import Facade
from agent.api.kit_asking import KitAsking
from agent.api.mirror_remarks import remarks
from agent.api.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport, read_details
from agent.api.reports import AnswerReport, StatusReport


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
