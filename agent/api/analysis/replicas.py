"""Derives mirror reports from the cluster status, and converts them for `agent.core.policy.replica_rules`."""

from __future__ import annotations

import time
from collections.abc import Mapping

from msgspec.structs import replace

from agent.api.analysis.lookup import is_in_service
from agent.api.reports import CopyView, HierarchyView, StatusReport
from agent.api.reports.mirrors import MirrorOnNode, MirrorReport
from agent.core.enums import Holds
from agent.core.messages import HierarchyReport
from agent.core.policy.replica_rules import Replica, ReplicaSet

REACHABLE = frozenset({"self", "alive"})


def copy_views(report: HierarchyReport | None) -> dict[str, CopyView]:
    """Return the replica states in one node's hierarchy report, by resource tag."""
    replicas = report.copies if report is not None else ()
    return {
        replica.tag: CopyView(holds=replica.holds.value, as_of_time=replica.as_of_s or None)
        for replica in replicas
    }


def mirrors_from_status(status: StatusReport, tag: str | None = None) -> list[MirrorReport]:
    """Return a report for every mirror, or only for the mirror `tag`, from the status report alone.

    No recovery kit is queried, so the reports contain no kit details.
    """
    standings = {node.name: node.standing for node in status.nodes}
    return [
        MirrorReport(
            tag=resource.tag,
            kit=resource.kit,
            hierarchy=hierarchy.name,
            owner=hierarchy.owner,
            in_service=is_in_service(hierarchy),
            in_sync=hierarchy.in_sync,
            nodes={node: _on_node(hierarchy, resource.tag, node, standings) for node in hierarchy.nodes},
        )
        for hierarchy in status.hierarchies
        for resource in hierarchy.resources
        if resource.replicated and tag in {None, resource.tag}
    ]


def _on_node(hierarchy: HierarchyView, tag: str, node: str, standings: Mapping[str, str]) -> MirrorOnNode:
    copy, standing = hierarchy.nodes[node].copies.get(tag), standings.get(node, "never-heard")
    in_sync = node in hierarchy.in_sync
    node_status = MirrorOnNode(
        standing=standing,
        in_sync=in_sync,
        may_lack_writes_of=_possibly_newer_nodes(hierarchy, node, standings) if in_sync else [],
    )
    return node_status if copy is None else replace(node_status, holds=copy.holds, as_of_time=copy.as_of_time)


def _possibly_newer_nodes(hierarchy: HierarchyView, without: str, standings: Mapping[str, str]) -> list[str]:
    """Return the unreachable in-sync nodes that may have continued writing without the replica on `without`.

    Such a node may have had a majority remove that replica from the in-sync set without the reporting node
    learning of it.
    """
    if is_in_service(hierarchy) and standings.get(hierarchy.owner or "") in REACHABLE:
        return []
    return [
        node
        for node in hierarchy.in_sync
        if node != without and standings.get(node, "never-heard") in {"lost", "never-heard"}
    ]


def replica_set(mirror: MirrorReport) -> ReplicaSet:
    """Convert a mirror report to the core's replica model, which decides which commands are allowed."""
    owner = mirror.nodes.get(mirror.owner or "")
    return ReplicaSet(
        hierarchy=mirror.hierarchy,
        tag=mirror.tag,
        owner=mirror.owner if owner is not None and owner.standing in REACHABLE else None,
        replicas=tuple(
            Replica(
                node=node,
                in_sync=status.in_sync,
                holds=_parse_holds(status.holds),
                reachable=status.standing in REACHABLE,
                as_of_s=round(status.as_of_time or 0),
            )
            for node, status in mirror.nodes.items()
        ),
        listed_in_sync=tuple(mirror.in_sync),
        filesystem_on=tuple(
            node
            for node, status in mirror.nodes.items()
            if status.details is not None and status.details.disk.filesystem
        ),
    )


def _parse_holds(value: str) -> Holds:
    try:
        return Holds(value)
    except ValueError:  # The value comes from a newer agent.
        return Holds.UNKNOWN


def describe_data_age(copy: Replica) -> str:
    """Describe the age of a replica's data in local time, such as "as of 2026-11-22 03:12"."""
    if not copy.as_of_s:
        return "of unknown age"
    return f"as of {time.strftime('%Y-%m-%d %H:%M', time.localtime(copy.as_of_s))}"
