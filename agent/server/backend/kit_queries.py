"""Fetches the details that a recovery kit reports about its resource (`Kit.details`) from any node.

Invariants:
- Every query ends within its timeout, with either the kit's response or the reason why there is none.
- Nodes are queried concurrently. A node that does not respond is reported, and does not hide the other
  responses.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport, read_details
from agent.core.admin.routing import DETAILS
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit
from agent.health.mirror_warnings import mirror_warnings
from agent.health.replicas import NOT_QUERIED, mirrors_from_status, with_replication
from agent.server.backend.core_commands import CoreCommands
from agent.server.views.facade import Facade

# Longer than the timeout for a peer's response, and shorter than the API's request timeout.
QUERY_TIMEOUT_S = 6.0
MAX_CONCURRENT_QUERIES = 8  # Per node. The node's agent accepts 16.


class KitQueries:
    """Runs the kit queries of one API request concurrently, with a concurrency limit per node."""

    def __init__(self, core: CoreCommands) -> None:
        self._core = core
        self._semaphores = defaultdict[str, asyncio.Semaphore](
            lambda: asyncio.Semaphore(MAX_CONCURRENT_QUERIES)
        )

    async def details(
        self, hierarchy: str, tag: str, node: str, timeout_s: float | None = None
    ) -> AnswerReport:
        """Query the kit of the resource `tag` on `node` for its details.

        If the result is accepted, its text is the kit's JSON. Otherwise the text is the error. The timeout
        defaults to `QUERY_TIMEOUT_S`.
        """
        timeout_s = timeout_s or QUERY_TIMEOUT_S
        command = AskKit(hierarchy=HierarchyId(hierarchy), tag=Tag(tag), node=NodeId(node), verb=DETAILS)
        try:
            async with asyncio.timeout(timeout_s), self._semaphores[node]:
                return await self._core.command(command)
        except TimeoutError:
            return AnswerReport(accepted=False, text=f"no response within {timeout_s:g} s")


async def all_mirrors(
    reports: Facade, core: CoreCommands, tag: str | None = None, *, peer_timeout_s: float | None = None
) -> list[MirrorReport]:
    """Return a report for every mirror, or only for the mirror `tag`, with the kit details from all nodes.

    `peer_timeout_s` replaces the default timeout for the other nodes.
    """
    return await _query_mirrors(reports, core, reports.status(), tag, peer_timeout_s=peer_timeout_s)


async def local_mirrors(reports: Facade, core: CoreCommands, status: StatusReport) -> list[MirrorReport]:
    """Return a report for every mirror with the kit details from this node only, without querying peers."""
    return await _query_mirrors(reports, core, status, None, only_node=status.node)


async def source_mirrors(core: CoreCommands, status: StatusReport, timeout_s: float) -> list[MirrorReport]:
    """Return a report for every mirror that is in service, with the kit details from its source only."""
    queries = KitQueries(core)

    async def query(mirror: MirrorReport, owner: str) -> MirrorReport:
        result = _parse_details(await queries.details(mirror.hierarchy, mirror.tag, owner, timeout_s))
        if isinstance(result, str):
            return mirror
        return replace(mirror, nodes={**mirror.nodes, owner: replace(mirror.nodes[owner], details=result)})

    mirrors = mirrors_from_status(status)
    return await asyncio.gather(
        *(query(mirror, mirror.owner) for mirror in mirrors if mirror.owner and mirror.in_service)
    )


async def _query_mirrors(
    reports: Facade,
    core: CoreCommands,
    status: StatusReport,
    tag: str | None,
    *,
    only_node: str | None = None,
    peer_timeout_s: float | None = None,
) -> list[MirrorReport]:
    queries = KitQueries(core)

    async def fetch_details(mirror: MirrorReport, node: str) -> MirrorDetails | str:
        if only_node not in {None, node}:
            return NOT_QUERIED
        timeout_s = None if node == status.node else peer_timeout_s
        return _parse_details(await queries.details(mirror.hierarchy, mirror.tag, node, timeout_s))

    async with asyncio.TaskGroup() as group:
        tasks = {
            (mirror.tag, node): group.create_task(fetch_details(mirror, node))
            for mirror in mirrors_from_status(status, tag)
            for node in mirror.nodes
        }
    # The kits may have taken seconds to respond. Read the status again, so that the register's in-sync set is
    # as recent as their details.
    current = status if only_node is not None else reports.status()
    return [
        with_replication(current, _with_details(report, tasks))
        for report in mirrors_from_status(current, tag)
    ]


def _with_details(
    mirror: MirrorReport, tasks: Mapping[tuple[str, str], asyncio.Task[MirrorDetails | str]]
) -> MirrorReport:
    nodes = dict[str, MirrorOnNode]()
    for node, node_status in mirror.nodes.items():
        task = tasks.get((mirror.tag, node))
        # There is no task if the mirror or the node was configured while the queries were running.
        result = task.result() if task is not None else NOT_QUERIED
        if isinstance(result, str):
            nodes[node] = replace(node_status, trouble=result)
        else:
            nodes[node] = replace(
                node_status,
                details=replace(result, legs=[_reconcile_leg_state(mirror, leg) for leg in result.legs]),
            )
    report = replace(mirror, nodes=nodes)
    return replace(report, remarks=list(mirror_warnings(report)))


def _reconcile_leg_state(mirror: MirrorReport, leg: LegDetails) -> LegDetails:
    """Report a fully resynced leg as "copying", with nothing left to copy, until the register lists it.

    A replica counts as in sync only after a majority has recorded it in the in-sync set.
    """
    if leg.state != "in-sync" or leg.node in mirror.in_sync:
        return leg
    return replace(leg, state="copying", bytes_left=0, lag_bytes=leg.lag_bytes or 0, lag_s=leg.lag_s or 0)


def _parse_details(answer: AnswerReport) -> MirrorDetails | str:
    """Return the mirror details in a kit's response, or an error message if they are missing or malformed."""
    if not answer.accepted:
        return answer.text
    try:
        return read_details(answer.text)
    except ValueError as error:
        return str(error)
