"""Adds the notes to a readiness report for which the agents search only on request."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from agent.api.lookup import find_hierarchy
from agent.api.reports import ReadyView, ShortfallView, StandbyView, StatusReport
from agent.api.reports.readiness_checks import CheckId
from agent.core.ids import NodeId
from agent.executor.checks.port_checks import describe_standby_ports
from agent.readiness.comparison.scope import PORTS, Scope
from agent.readiness.files.search import FileSearch
from agent.server.views.readiness import note_view

PORT_TIMEOUT_S = 1.0

_Notes = Mapping[tuple[str, str], list[str]]  # by hierarchy and standby


async def with_searched_notes(
    views: Sequence[ReadyView], status: StatusReport, files: FileSearch, budget_s: float
) -> list[ReadyView]:
    """Return the views with the notes on the standbys' ports and further files, within `budget_s`."""
    hierarchies = defaultdict[NodeId, list[str]](list)
    for view in views:
        for standby in view.standbys:
            if view.owner is not None and standby.looked_time is not None:
                hierarchies[NodeId(standby.node)].append(view.hierarchy)
    on_ports, on_files = await asyncio.gather(
        _probe_ports(views, status, files.scope_of, budget_s), files.find_notes(hierarchies, budget_s)
    )

    def extend(name: str, standby: StandbyView) -> StandbyView:
        notes = [note_view(text, CheckId.PORT_PROBE) for text in on_ports.get((name, standby.node), ())]
        notes += map(note_view, on_files.get(NodeId(standby.node), {}).get(name, ()))
        return _with_notes(standby, notes)

    return [
        replace(view, standbys=[extend(view.hierarchy, standby) for standby in view.standbys])
        for view in views
    ]


def _with_notes(standby: StandbyView, notes: Sequence[ShortfallView]) -> StandbyView:
    remarks = [*standby.remarks, *(note.problem for note in notes)]
    return replace(standby, remarks=remarks, notes=[*standby.notes, *notes])


async def _probe_ports(
    views: Sequence[ReadyView], status: StatusReport, scope_of: Callable[[str], Scope], budget_s: float
) -> _Notes:
    notes = dict[tuple[str, str], list[str]]()
    pairs = [(view, standby) for view in views for standby in view.standbys]
    with suppress(TimeoutError):
        async with asyncio.timeout(budget_s):
            for view, standby in pairs:
                unprobed = f"the ports of {standby.node} were not probed in time"
                notes[view.hierarchy, standby.node] = [unprobed]
            for view, standby in pairs:
                scope = scope_of(view.hierarchy)
                notes[view.hierarchy, standby.node] = await find_port_notes(status, view, standby, scope)
    return notes


async def find_port_notes(
    status: StatusReport, view: ReadyView, standby: StandbyView, scope: Scope | None = None
) -> list[str]:
    """Return a note for each port of the service that is filtered or in use at the standby's own address.

    A port that `scope` accepts is not probed.
    """
    if any(found.check == CheckId.PORT_BLOCKED for found in standby.shortfalls):
        return []
    hierarchy = find_hierarchy(status, view.hierarchy)
    addresses = dict[str, str]()
    for node in status.nodes:
        if paths := [path for path in node.paths if path.state == "up"]:
            path = min(paths, key=lambda path: path.priority)
            addresses |= {node.name: path.remote, status.node: path.local}
    if hierarchy is None or (owner := view.owner or "") not in addresses or standby.node not in addresses:
        return []
    # Unless a standby reaches a port on the owner, a firewall between the nodes says nothing about clients.
    tags = {
        int(path.address.rpartition(":")[2]): path.tag
        for path in hierarchy.client_paths
        if path.node != owner and path.state == "ok"
    }
    balancers = {resource.tag for resource in hierarchy.resources if resource.kit == "haproxy"}
    is_reported = any(found.check == CheckId.PORT_OCCUPIED for found in standby.shortfalls)
    pair = {node: addresses[node] for node in (owner, standby.node)}
    notes = list[str]()
    for port, tag in sorted(tags.items()):
        if scope is not None and scope.accepts(f"{PORTS}/{port}"):
            continue
        probes = describe_standby_ports(
            pair, owner, port, PORT_TIMEOUT_S, may_listen=is_reported or tag in balancers
        )
        with suppress(OSError):  # The service binds only its virtual address.
            await asyncio.to_thread(notes.extend, probes)
    return notes
