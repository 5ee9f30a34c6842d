"""Renders metrics in the Prometheus text format 0.0.4 (prometheus.io/docs/instrumenting/exposition_formats).

Invariants:
- An unknown value produces no sample, rather than a zero.
- Each node exports only its own view of the cluster.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, filterfalse
from typing import NamedTuple

from agent.api.lookup import displayed_warnings, is_in_service
from agent.api.reports import HealthReport, HierarchyView, NodeView, StatusReport
from agent.api.reports.backup_view import Backup
from agent.api.reports.balancers import MEMBER_STATES, PoolReport
from agent.api.reports.condition_view import is_timely_stop
from agent.api.reports.filesystem_view import FilesystemView
from agent.api.reports.mirrors import LEG_STATES, LegDetails, MirrorReport
from agent.api.reports.pools import MonitoringStatus, PoolShown
from agent.health.health import STATES
from agent.health.replicas import replica_set
from agent.plan.pools.model import InstanceState

PREFIX = "kagemusha_"
PEER_STATUSES = ("alive", "lost", "left", "never-heard")
INSTANCE_STATES = (*(state.value for state in InstanceState), "lost")
NO_POOLS_OR_POLICIES = MonitoringStatus()
RESOURCE_STATES = ("ISP", "ISU", "OSU", "OSF", "unknown")


class Metric(NamedTuple):
    """The type and help text of a Prometheus metric family. docs/reference/metrics.md lists every family."""

    type: str  # "gauge" | "counter"
    help: str


METRICS = {
    "agent_info": Metric("gauge", "Always 1. The labels give the agent's version and configuration digest."),
    "health_state": Metric("gauge", "1 for the cluster's health state: healthy, degraded, unknown or down."),
    "service_health_state": Metric("gauge", "1 for the health state of the hierarchy or managed pool."),
    "warnings": Metric("gauge", "Number of warnings shown by kage status."),
    "condition": Metric("gauge", "1 for each lasting fault that this node has or observes."),
    "peer_standing": Metric("gauge", "1 for the peer's current status: alive, lost, left or never-heard."),
    "peer_config_same": Metric("gauge", "1 if the peer has the same active configuration as this node."),
    "path_up": Metric("gauge", "1 while the comm path to the peer is up."),
    "path_rtt_seconds": Metric("gauge", "Round-trip time of the last acknowledged heartbeat on a comm path."),
    "path_loss_ratio": Metric("gauge", "Fraction of the last 100 heartbeats lost on a comm path, 0 to 1."),
    "heartbeats_sent_total": Metric("counter", "Heartbeats sent since the agent started."),
    "heartbeats_heard_total": Metric("counter", "Valid heartbeats received since the agent started."),
    "dropped_total": Metric("counter", "Datagrams, frames and messages dropped since the agent started."),
    "arbiter_trouble": Metric("gauge", "1 while the arbiter is unavailable."),
    "hierarchy_owner": Metric("gauge", "1 for the node that owns the hierarchy, 0 for the other nodes."),
    "hierarchy_in_service": Metric("gauge", "1 while all resources of the hierarchy run on its owner."),
    "hierarchy_held": Metric("gauge", "1 while an operator keeps the hierarchy out of service."),
    "hierarchy_maintenance": Metric("gauge", "1 while the hierarchy is in maintenance."),
    "node_maintenance": Metric("gauge", "1 while the node is in maintenance."),
    "hierarchy_term": Metric(
        "gauge", "Election term of the hierarchy. It increases with each change of owner."
    ),
    "hierarchy_eligible": Metric("gauge", "1 if the node is currently eligible to run the hierarchy."),
    "resource_state": Metric(
        "gauge", "1 for the resource's state on the node: ISP, ISU, OSU, OSF or unknown."
    ),
    "pool_waiting": Metric("gauge", "Requests queued for a backend in the load balancer's pool."),
    "pool_cache_lookups_total": Metric("counter", "Requests that were looked up in the pool's cache."),
    "pool_cache_hits_total": Metric("counter", "Requests that the pool's cache answered."),
    "pool_member_state": Metric(
        "gauge", "1 for the backend's state: up, down, closing, draining or drained."
    ),
    "pool_member_requests": Metric("gauge", "Requests that the backend is currently processing."),
    "pool_member_requests_total": Metric(
        "counter", "Requests sent to the backend since the load balancer started."
    ),
    "pool_member_answer_seconds": Metric("gauge", "Average response time of the backend."),
    "class_requests_total": Metric(
        "counter", "Requests in the request class since the load balancer was reloaded."
    ),
    "class_refused_total": Metric(
        "counter", "Requests in the request class that were rejected because the queue was full."
    ),
    "class_in_time_total": Metric(
        "counter", "Requests in the request class that met its response time goal."
    ),
    "class_wait_seconds": Metric("gauge", "Mean queue time in the request class over the last 5 minutes."),
    "class_service_seconds": Metric(
        "gauge", "Mean backend response time in the request class over the last 5 minutes."
    ),
    "instance_state": Metric(
        "gauge", "1 for the state of the pool's instance on the node. Exported by the coordinating node."
    ),
    "instance_wanted": Metric("gauge", "1 if an instance of the pool should run on the node."),
    "instances_least": Metric("gauge", "Configured minimum number of instances in the pool."),
    "instances_load_ratio": Metric(
        "gauge", "Load of the pool as a fraction of its capacity. Above 1 when overloaded."
    ),
    "roll_left": Metric("gauge", "Nodes that the pool's rolling change has not processed yet."),
    "roll_halted": Metric("gauge", "1 while the pool's rolling change is halted."),
    "worker_cpu_ratio": Metric("gauge", "CPU utilization of the worker node, 0 to 1."),
    "worker_memory_free_bytes": Metric("gauge", "Free memory on the worker node."),
    "health_breached": Metric("gauge", "1 while a pool instance or hierarchy violates the health policy."),
    "health_restarts_total": Metric("counter", "Restarts triggered by the health policy."),
    "backup_timestamp_seconds": Metric(
        "gauge", "Time of the newest complete scheduled backup of the hierarchy in the region."
    ),
    "mirror_in_sync": Metric("gauge", "1 if the node's replica holds every acknowledged write."),
    "mirror_size_bytes": Metric("gauge", "Size of the mirror. Exported by the source node."),
    "mirror_leg_state": Metric(
        "gauge", "1 for the state of the target replica. Exported by the source node."
    ),
    "mirror_leg_copied_ratio": Metric(
        "gauge", "Progress of the running resync, 0 to 1. Exported by the source node."
    ),
    "mirror_leg_left_bytes": Metric(
        "gauge", "Data that the running resync has yet to copy. Exported by the source node."
    ),
    "mirror_leg_rate_bytes_per_second": Metric(
        "gauge", "Throughput of the running resync. Exported by the source node."
    ),
    "mirror_leg_lag_bytes": Metric(
        "gauge", "Data missing from the target replica. Exported by the source node."
    ),
    "mirror_leg_lag_seconds": Metric(
        "gauge",
        "Replication lag of the target replica, or the time for which it has been incomplete. "
        "Exported by the source node.",
    ),
    "mirror_leg_stalled_seconds": Metric(
        "gauge", "Time for which writes have been waiting for the target. Exported by the source node."
    ),
    "mirror_leg_answer_seconds": Metric(
        "gauge", "Average response time of the target over the last few seconds. Exported by the source node."
    ),
    "filesystem_size_bytes": Metric("gauge", "Size of the filesystem, including the reserved blocks."),
    "filesystem_used_bytes": Metric("gauge", "Used space of the filesystem."),
    "filesystem_free_bytes": Metric("gauge", "Space that an unprivileged user can still write."),
    "filesystem_inodes": Metric("gauge", "Inodes of the filesystem, if their number is fixed."),
    "filesystem_free_inodes": Metric("gauge", "Free inodes of the filesystem, if their number is fixed."),
    "filesystem_low": Metric("gauge", "1 if the filesystem was low on space or inodes when last measured."),
}


class Sample(NamedTuple):
    """One value of a Prometheus metric family, identified within the family by its labels."""

    name: str  # A key of `METRICS`.
    labels: dict[str, str]
    value: float


def render_metrics(
    status: StatusReport,
    mirrors: Iterable[MirrorReport],
    pools: Iterable[PoolReport] = (),
    watched: MonitoringStatus = NO_POOLS_OR_POLICIES,
    *,
    backups: Sequence[Backup] = (),
) -> str:
    """Render all metrics in the Prometheus text format, omitting families that have no samples."""
    by_family = dict[str, list[Sample]]()
    complete = (backup for backup in reversed(backups) if backup.scheduled and backup.state == "complete")
    newest = {(backup.hierarchy, backup.region): backup.taken_time for backup in complete}
    for sample in (
        *samples(status, mirrors),
        *chain.from_iterable(map(_balancer_samples, pools)),
        *_pool_and_policy_samples(watched),
        *(
            Sample("backup_timestamp_seconds", {"hierarchy": name, "region": region}, int(taken))
            for (name, region), taken in newest.items()
        ),
    ):
        by_family.setdefault(sample.name, []).append(sample)
    lines = []
    for name, metric in METRICS.items():
        if name in by_family:
            lines += [f"# HELP {PREFIX}{name} {metric.help}", f"# TYPE {PREFIX}{name} {metric.type}"]
            lines += [_format_sample(sample) for sample in by_family[name]]
    return "\n".join(lines) + "\n"


def samples(status: StatusReport, mirrors: Iterable[MirrorReport]) -> Iterator[Sample]:
    """Yield the samples for the agent, its peers, the hierarchies and the mirrors, not grouped by family."""
    identity = {"cluster": status.cluster, "node": status.node, "quorum": status.quorum}
    yield Sample(
        "agent_info", {**identity, "version": status.version, "config_digest": status.config_digest}, 1
    )
    if status.health is not None:
        yield from _health_samples(status.health)
    yield Sample("warnings", {}, len(displayed_warnings(status)))
    for view in filterfalse(is_timely_stop, status.conditions):
        labels = {"node": view.node, "kind": view.kind, "subject": view.subject, "service": view.service}
        yield Sample("condition", labels, 1)
    if status.may_be_clone:
        return
    yield Sample("heartbeats_sent_total", {}, status.counters.heartbeats_sent)
    yield Sample("heartbeats_heard_total", {}, status.counters.heartbeats_heard)
    for reason, count in status.counters.dropped.items():
        yield Sample("dropped_total", {"reason": reason}, count)
    if status.arbiter is not None:
        yield Sample("arbiter_trouble", {"kind": status.arbiter.kind}, bool(status.arbiter.trouble))
    for node in status.nodes:
        yield Sample("node_maintenance", {"node": node.name}, node.maintenance is not None)
        if node.standing != "self":
            yield from _peer_samples(node, status.config_digest)
    for hierarchy in status.hierarchies:
        yield from _hierarchy_samples(hierarchy)
    for mirror in mirrors:
        yield from _mirror_samples(mirror, status.node)
    yield from chain.from_iterable(map(_filesystem_samples, status.filesystems))


def _filesystem_samples(view: FilesystemView) -> Iterator[Sample]:
    labels = {"node": view.node, "hierarchy": view.hierarchy, "path": view.path}
    yield Sample("filesystem_low", labels, bool(view.text))
    values = {
        "filesystem_size_bytes": view.size_bytes,
        "filesystem_used_bytes": view.used_bytes,
        "filesystem_free_bytes": view.free_bytes,
        "filesystem_inodes": view.inodes,
        "filesystem_free_inodes": view.free_inodes,
    }
    for name, value in values.items():
        if value is not None and view.is_current:
            yield Sample(name, labels, value)


def _health_samples(health: HealthReport) -> Iterator[Sample]:
    for state in STATES:
        yield Sample("health_state", {"state": state}, state == health.state)
        for service, current in health.services.items():
            yield Sample("service_health_state", {"service": service, "state": state}, state == current)


def _peer_samples(peer: NodeView, digest: str) -> Iterator[Sample]:
    for standing in PEER_STATUSES:
        yield Sample("peer_standing", {"peer": peer.name, "standing": standing}, standing == peer.standing)
    if peer.config_digest:
        yield Sample("peer_config_same", {"peer": peer.name}, peer.config_digest == digest)
    for path in peer.paths:
        labels = {"peer": peer.name, "path": path.name}
        yield Sample("path_up", labels, path.state == "up")
        if path.rtt_ms is not None:
            yield Sample("path_rtt_seconds", labels, path.rtt_ms / 1_000)
        if path.loss_percent is not None:
            yield Sample("path_loss_ratio", labels, path.loss_percent / 100)


def _hierarchy_samples(view: HierarchyView) -> Iterator[Sample]:
    base = {"hierarchy": view.name}
    yield Sample("hierarchy_in_service", base, is_in_service(view))
    yield Sample("hierarchy_held", base, view.held)
    yield Sample("hierarchy_maintenance", base, view.maintenance is not None)
    yield Sample("hierarchy_term", base, view.term)
    for node, node_status in view.nodes.items():
        yield Sample("hierarchy_owner", {**base, "node": node}, node == view.owner)
        yield Sample("hierarchy_eligible", {**base, "node": node}, node_status.eligible)
    for resource in view.resources:
        for node, resource_status in resource.nodes.items():
            labels = {**base, "resource": resource.tag, "node": node}
            for state in RESOURCE_STATES:
                yield Sample("resource_state", {**labels, "state": state}, state == resource_status.state)


def _balancer_samples(report: PoolReport) -> Iterator[Sample]:
    for details in report.nodes.values():  # The report contains only the local node.
        base = {"hierarchy": report.hierarchy, "resource": report.tag, "pool": details.pool}
        yield Sample("pool_waiting", base, details.waiting)
        if details.cache_mib:
            yield Sample("pool_cache_lookups_total", base, details.cache_lookups)
            yield Sample("pool_cache_hits_total", base, details.cache_hits)
        for member in details.members:
            labels = {**base, "member": member.name}
            for state in MEMBER_STATES:
                yield Sample("pool_member_state", {**labels, "state": state}, state == member.state)
            yield Sample("pool_member_requests_total", labels, member.total)
            yield Sample("pool_member_requests", labels, member.under_way)
            yield Sample("pool_member_answer_seconds", labels, member.answer_ms / 1_000)
        for request_class in details.classes:
            labels = {**base, "class": request_class.name}
            yield Sample("class_requests_total", labels, request_class.requests)
            yield Sample("class_refused_total", labels, request_class.refused)
            yield Sample("class_in_time_total", labels, request_class.in_time)
            if request_class.wait_ms is not None and request_class.service_ms is not None:
                yield Sample("class_wait_seconds", labels, request_class.wait_ms / 1_000)
                yield Sample("class_service_seconds", labels, request_class.service_ms / 1_000)


def _pool_and_policy_samples(watched: MonitoringStatus) -> Iterator[Sample]:
    for pool in watched.pools:
        yield from _instance_samples(pool)
    workers = {
        instance.node: instance
        for pool in watched.pools
        for instance in pool.instances
        if instance.state != "lost"
    }
    for node, worker in workers.items():
        if worker.cpu is not None:
            yield Sample("worker_cpu_ratio", {"node": node}, worker.cpu)
        if worker.memory_free_mib is not None:
            yield Sample("worker_memory_free_bytes", {"node": node}, worker.memory_free_mib << 20)
    for policy in watched.policies:
        labels = {"policy": policy.policy, "name": policy.name, "node": policy.node}
        yield Sample("health_breached", labels, policy.breached)
        yield Sample("health_restarts_total", labels, policy.restarts)


def _instance_samples(pool: PoolShown) -> Iterator[Sample]:
    base = {"pool": pool.name}
    for instance in pool.instances:
        labels = {**base, "node": instance.node}
        yield Sample("instance_wanted", labels, instance.belongs)
        for state in INSTANCE_STATES:
            yield Sample("instance_state", {**labels, "state": state}, state == instance.state)
    yield Sample("instances_least", base, pool.least)
    if pool.load is not None:
        yield Sample("instances_load_ratio", base, pool.load)
    yield Sample("roll_left", base, pool.left)
    yield Sample("roll_halted", base, pool.halted)


def _mirror_samples(mirror: MirrorReport, local_node: str) -> Iterator[Sample]:
    base = {"hierarchy": mirror.hierarchy, "resource": mirror.tag}
    for copy in replica_set(mirror).replicas:
        yield Sample("mirror_in_sync", {**base, "node": copy.node}, copy.in_sync and not copy.is_invalid)
    details = mirror.nodes[local_node].details if local_node in mirror.nodes else None
    if details is None or details.role != "source":
        return
    if details.size_bytes is not None:
        yield Sample("mirror_size_bytes", base, details.size_bytes)
    for leg in details.legs:
        yield from _leg_samples(leg, {**base, "target": leg.node})


def _leg_samples(leg: LegDetails, labels: dict[str, str]) -> Iterator[Sample]:
    for state in LEG_STATES:
        yield Sample("mirror_leg_state", {**labels, "state": state}, state == leg.state)
    yield Sample("mirror_leg_stalled_seconds", labels, leg.stalled_ms / 1_000)
    values = {
        "mirror_leg_answer_seconds": None if leg.answer_ms is None else leg.answer_ms / 1_000,
        "mirror_leg_copied_ratio": None if leg.percent is None else leg.percent / 100,
        "mirror_leg_left_bytes": leg.bytes_left,
        "mirror_leg_rate_bytes_per_second": leg.rate_bytes_per_s,
        "mirror_leg_lag_bytes": leg.lacks_bytes,
        "mirror_leg_lag_seconds": (leg.lag_s or 0) if leg.state == "in-sync" else leg.lag_s,
    }
    for name, value in values.items():
        if value is not None:
            yield Sample(name, labels, value)


def _format_sample(sample: Sample) -> str:
    labels = ",".join(f'{name}="{_escape_label(value)}"' for name, value in sample.labels.items())
    return f"{PREFIX}{sample.name}{'{' + labels + '}' if labels else ''} {float(sample.value):.15g}"


def _escape_label(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
