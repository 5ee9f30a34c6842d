"""Finding what an operator named: people type a hierarchy's name or the tag of any resource in it."""

from __future__ import annotations

from agent.api.errors import ApiError
from agent.api.reports import HierarchyView, StatusReport

RUNNING = frozenset({"ISP", "ISU"})
CHANGING = frozenset({"restore", "remove", "force-remove", "recover"})  # a check changes nothing


def find_hierarchy(status: StatusReport, name: str) -> HierarchyView | None:
    """The hierarchy of that name, or else the one that holds the resource of that tag."""
    for hierarchy in status.hierarchies:
        if hierarchy.name == name:
            return hierarchy
    return hierarchy_of_resource(status, name)


def named(status: StatusReport, name: str) -> HierarchyView:
    """The same for who can't go on without; raises ApiError."""
    hierarchy = find_hierarchy(status, name)
    if hierarchy is None:
        raise ApiError(unknown(status, name), "`kage status` shows hierarchies and tags")
    return hierarchy


def unknown(status: StatusReport, name: str) -> str:
    """That no hierarchy or resource has this name, and what has it, or one much like it."""
    if name in status.pools:
        return f"{name} is a pool: `kage pools` shows it, `kage pool` starts, stops and changes it"
    if name in status.workers:
        return f"{name} is a worker, which runs pools alone: see `kage pools`; `kage maintenance` works there"
    import difflib  # noqa: PLC0415 (only after a mistake)

    known = [each.name for each in status.hierarchies]
    known += [resource.tag for each in status.hierarchies for resource in each.resources]
    close = difflib.get_close_matches(name, known, n=1)
    return f'nothing is called "{name}"' + (f'; did you mean "{close[0]}"?' if close else "")


def hierarchy_of_resource(status: StatusReport, tag: str) -> HierarchyView | None:
    """The hierarchy that holds the resource of that tag."""
    for hierarchy in status.hierarchies:
        if any(resource.tag == tag for resource in hierarchy.resources):
            return hierarchy
    return None


def is_in_service(hierarchy: HierarchyView) -> bool:
    """Does all of it run on its owner, as far as is known?"""
    owner = hierarchy.owner or ""
    if owner not in hierarchy.nodes or hierarchy.nodes[owner].phase != "running":
        return False
    states = (each.nodes.get(owner) for each in hierarchy.resources)
    return all(on is not None and on.state in RUNNING for on in states)


def runs_here(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Has the answering node started it, and may it go on? Single resources of it may have failed."""
    here, authority = hierarchy.nodes.get(status.node), hierarchy.authority
    started = hierarchy.owner == status.node and here is not None and here.phase == "running"
    return started and (authority is None or authority.standing == "held")


def failed(hierarchy: HierarchyView) -> list[str]:
    """What failed where it should run, with nothing in progress to fix it; what others depend on first."""
    owner = hierarchy.owner or ""
    if owner not in hierarchy.nodes or hierarchy.nodes[owner].phase not in {"starting", "running"}:
        return []
    if any(on.action in CHANGING for each in hierarchy.resources for on in each.nodes.values()):
        return []
    states = ((each.tag, each.nodes.get(owner)) for each in reversed(hierarchy.resources))
    return [tag for tag, on in states if on is not None and on.state == "OSF"]


def left_running(hierarchy: HierarchyView) -> bool:
    """Was the owner's agent stopped, and is still?"""
    owner = hierarchy.nodes.get(hierarchy.owner or "")
    return hierarchy.unattended and owner is not None and owner.phase == "unknown"
