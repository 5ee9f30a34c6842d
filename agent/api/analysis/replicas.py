"""A mirror's copies, as `agent.core.policy.replica_rules` judges them, from what is shown of them."""

from __future__ import annotations

import time
from collections.abc import Mapping

from msgspec.structs import replace

from agent.api.analysis.lookup import is_in_service
from agent.api.reports import CopyView, HierarchyView, StatusReport
from agent.api.reports.mirrors import MirrorOnNode, MirrorReport
from agent.core.enums import Holds
from agent.core.messages import HierarchyReport
from agent.core.policy.replica_rules import Copies, Copy

PRESENT = frozenset({"self", "alive"})


def copy_views(report: HierarchyReport | None) -> dict[str, CopyView]:
    """What a node's kits have found, by resource."""
    told = report.copies if report is not None else ()
    return {each.tag: CopyView(holds=each.holds.value, as_of_time=each.as_of_s or None) for each in told}


def mirrors_known(status: StatusReport, tag: str | None = None) -> list[MirrorReport]:
    """Every replicated resource, or the one of that tag, as far as one node knows without asking kits."""
    standings = {node.name: node.standing for node in status.nodes}
    return [
        MirrorReport(
            tag=each.tag,
            kit=each.kit,
            hierarchy=hierarchy.name,
            owner=hierarchy.owner,
            in_service=is_in_service(hierarchy),
            in_sync=hierarchy.in_sync,
            nodes={node: _on_node(hierarchy, each.tag, node, standings) for node in hierarchy.nodes},
        )
        for hierarchy in status.hierarchies
        for each in hierarchy.resources
        if each.replicated and tag in {None, each.tag}
    ]


def _on_node(hierarchy: HierarchyView, tag: str, node: str, standings: Mapping[str, str]) -> MirrorOnNode:
    copy, standing = hierarchy.nodes[node].copies.get(tag), standings.get(node, "never-heard")
    in_sync = node in hierarchy.in_sync
    on = MirrorOnNode(
        standing=standing,
        in_sync=in_sync,
        may_lack_writes_of=_alone_perhaps(hierarchy, node, standings) if in_sync else [],
    )
    return on if copy is None else replace(on, holds=copy.holds, as_of_time=copy.as_of_time)


def _alone_perhaps(hierarchy: HierarchyView, without: str, standings: Mapping[str, str]) -> list[str]:
    """Nodes that may have agreed with others to go on without that copy, which only they could tell."""
    if is_in_service(hierarchy) and standings.get(hierarchy.owner or "") in PRESENT:
        return []
    return [
        node
        for node in hierarchy.in_sync
        if node != without and standings.get(node, "never-heard") in {"lost", "never-heard"}
    ]


def copies(mirror: MirrorReport) -> Copies:
    """What may be done to them is asked of this."""
    owner = mirror.nodes.get(mirror.owner or "")
    return Copies(
        hierarchy=mirror.hierarchy,
        tag=mirror.tag,
        owner=mirror.owner if owner is not None and owner.standing in PRESENT else None,
        each=tuple(
            Copy(
                node=node,
                counts=on.in_sync,
                holds=_holds(on.holds),
                present=on.standing in PRESENT,
                as_of_s=round(on.as_of_time or 0),
            )
            for node, on in mirror.nodes.items()
        ),
        filesystem_on=tuple(
            node for node, on in mirror.nodes.items() if on.details is not None and on.details.disk.filesystem
        ),
    )


def _holds(word: str) -> Holds:
    try:
        return Holds(word)
    except ValueError:  # a newer agent's
        return Holds.UNKNOWN


def as_of(copy: Copy) -> str:
    """The date that a copy goes back to, by this machine's clock, such as "as of 2026-11-22 03:12"."""
    if not copy.as_of_s:
        return "of unknown age"
    return f"as of {time.strftime('%Y-%m-%d %H:%M', time.localtime(copy.as_of_s))}"
