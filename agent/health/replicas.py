"""Derives mirror reports from the cluster status, and converts them for the core's `replica_rules`."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.api.lookup import is_in_service, require_hierarchy
from agent.api.reports import Advice, CopyView, HierarchyView, Problem, StatusReport
from agent.api.reports.mirrors import LegDetails, MirrorOnNode, MirrorReport, ReplicationView
from agent.core.enums import Holds
from agent.core.policy.replicas.replica_rules import Replica, ReplicaSet

if TYPE_CHECKING:
    from agent.core.messages import HierarchyReport

REACHABLE = frozenset({"self", "alive"})
NOT_QUERIED = "not queried"  # The `trouble` of a node whose details were not requested.
LONG_STALL_MS = 1_000  # Shorter write stalls are normal on a network.
MAX_FIRST_CONNECT_S = 15  # A new source that takes longer to connect to a replica has a fault.
_TONES = {  # By replication state. Any other state is a failure.
    **dict.fromkeys(("in-sync", "async"), "ok"),
    **dict.fromkeys(("copying", "queued", "waiting", "connecting"), "busy"),
    **dict.fromkeys(("paused", "slow", "stalled"), "warning"),
    "no-response": "unknown",
}


def copy_views(report: HierarchyReport | None) -> dict[str, CopyView]:
    """Return the replica states in one node's hierarchy report, by resource tag."""
    replicas = report.copies if report is not None else ()
    return {
        replica.tag: CopyView(
            holds=replica.holds.value, as_of_time=replica.as_of_s or None, outdated=replica.outdated
        )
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
    in_sync = node in hierarchy.in_sync and not (copy is not None and copy.outdated)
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


def with_replication(status: StatusReport, mirror: MirrorReport) -> MirrorReport:
    """Return a mirror report that has the kits' details with the state of the replication to each target."""
    owner, nodes = mirror.owner or "", dict(mirror.nodes)
    if owner not in nodes or (source := nodes[owner].details) is None:
        return mirror
    is_starting = require_hierarchy(status, mirror.hierarchy).nodes[owner].phase == "starting"
    for leg in source.legs:
        if leg.node in nodes:
            target = replace(nodes[leg.node], may_lag=source.mode == "async")
            state = _replication_state(leg, target, is_starting=is_starting)
            view = ReplicationView(state=state, tone=_TONES.get(state, "failed"))
            nodes[leg.node] = replace(target, replication=view)
    return replace(mirror, nodes=nodes)


def is_stalled(leg: LegDetails) -> bool:
    """Return whether writes are waiting for a replica."""
    return leg.state == "waiting" and leg.stalled_ms >= LONG_STALL_MS


def stall_problems(status: StatusReport, mirrors: Sequence[MirrorReport]) -> Iterator[Problem]:
    """Yield a problem for each replica for which the writes on the current owner are waiting."""
    owners = {hierarchy.name: hierarchy.owner for hierarchy in status.hierarchies}
    for mirror in mirrors:
        for leg in map(mirror.leg, mirror.nodes):
            if leg is not None and is_stalled(leg) and mirror.owner == owners.get(mirror.hierarchy):
                yield Problem(
                    id="writes-stalled",
                    values={"tag": mirror.tag, "node": leg.node},
                    state="degraded",
                    service=mirror.hierarchy,
                    advice=Advice(
                        id="repair-replica", values={"node": leg.node}, command="kage mirror status"
                    ),
                )


def _replication_state(leg: LegDetails, target: MirrorOnNode, *, is_starting: bool) -> str:
    if is_stalled(leg):
        return "stalled"
    if target.standing not in REACHABLE or target.trouble not in {"", NOT_QUERIED}:
        # The source needs several seconds to notice a dead target, and reports it as in sync until then.
        # Such a leg counts as copying, without progress, once the target has left the in-sync set.
        is_unnoticed = leg.state == "in-sync" or (leg.state == "copying" and leg.percent is None)
        return "no-response" if is_unnoticed else leg.state
    # The former source starts its disk server only after it has stopped, so a first attempt may fail.
    is_detached = leg.state == "dropped" or (leg.state == "unreachable" and is_starting)
    is_recent = (is_starting or target.in_sync) if leg.lag_s is None else leg.lag_s < MAX_FIRST_CONNECT_S
    is_new = leg.state == "dropped" and target.holds == Holds.BLANK.value  # No attempt has failed yet.
    if is_detached and (is_recent or is_new) and leg.last_resync is None:
        return "connecting"
    return "async" if leg.state == "in-sync" and target.may_lag else leg.state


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


def mismatched_filesystem(config_text: str, mirror: MirrorReport, fs_type: str) -> tuple[str, str] | None:
    """Return the (tag, type) of the mirror's filesystem resource if that type differs from `fs_type`.

    `config_text` is the cluster's TOML configuration. Return None if a filesystem on the mirror has that type
    or "auto", or if none has the type xfs or ext4.
    """
    import tomllib  # noqa: PLC0415 (a lazy import keeps `kage status` fast)

    resources = tomllib.loads(config_text).get("hierarchy", {}).get(mirror.hierarchy, {}).get("resource", {})
    kinds = {
        tag: resource.get("type", "auto")
        for tag, resource in resources.items()
        if resource["kit"] == "filesystem" and mirror.tag in resource.get("depends_on", ())
    }
    if {fs_type, "auto"} & set(kinds.values()):
        return None
    return next(((tag, kind) for tag, kind in kinds.items() if kind in {"xfs", "ext4"}), None)
