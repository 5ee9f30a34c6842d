"""Determines from a status report whether a hierarchy serves its clients, and whether it has a standby.

The verdict, the health state, the availability report and the notifications all use these functions.

Invariants:
- A hierarchy counts as serving only if its owner is reachable and reports it as running or draining.
- A hierarchy does not count as interrupted while an unreachable node may have a majority for it.
- A failed resource that still does its work, such as a mirror without its local disk, interrupts nothing.
- Planned work stops counting as planned as soon as it fails or cannot continue.
"""

from collections.abc import Collection, Sequence

from agent.api.lookup import RUNNING_STATES, is_left_running, is_restarting, stopped_resources
from agent.api.reports import HierarchyOnNode, HierarchyView, ResourceView, StatusReport, WaitView
from agent.api.reports.operation_record import PROTECT, OperationRecord
from agent.api.reports.readiness_checks import SETTINGS_CHECKS, CheckId
from agent.core.needed_resources import includes_needed

SERVING, INTERRUPTED, UNKNOWN = "serving", "interrupted", "unknown"
_UNPROBED_KITS = {
    "elastic-ip",
    "lb-health",
    "route53",
    "target-group",
}  # No client probe passes through these.


def interrupts_service(resources: Sequence[ResourceView], failed: Collection[str]) -> bool:
    """Return whether the failure of the resources with the tags `failed` interrupts a hierarchy's service."""
    return includes_needed(resources[::-1], failed)  # A status report lists dependencies last.


def failed_on(hierarchy: HierarchyView, node: str) -> list[str]:
    """Return the tags of the hierarchy's resources that have failed on `node`, dependencies first."""
    states = ((resource.tag, resource.nodes.get(node)) for resource in reversed(hierarchy.resources))
    return [tag for tag, status in states if status is not None and status.state == "OSF"]


def list_impaired(hierarchy: HierarchyView) -> list[str]:
    """Return the tags of the resources that have failed on the owner, but still do their work."""
    states = ((resource.tag, resource.nodes.get(hierarchy.owner or "")) for resource in hierarchy.resources)
    return [tag for tag, status in states if status is not None and status.serves]


def list_broken(hierarchy: HierarchyView) -> list[str]:
    """Return the tags of the resources that have failed on the owner and do no work, dependencies first."""
    impaired = list_impaired(hierarchy)
    return [tag for tag in failed_on(hierarchy, hierarchy.owner or "") if tag not in impaired]


def list_withheld(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the tags of the resources that a guided operation keeps from running on a reachable owner."""
    owner = hierarchy.owner or ""
    tags = set[str]()
    for record in status.operations:
        if record.hierarchy == hierarchy.name:
            tags.update(record.withheld)
            tags.update(record.confined if record.is_confining and record.node != owner else ())
    if not tags or owner not in hierarchy.nodes or hierarchy.nodes[owner].phase in {"unknown", "probing"}:
        return []
    return [tag for tag in _not_running(hierarchy, owner) if tag in tags]


def find_first_protection(status: StatusReport, hierarchy: HierarchyView) -> OperationRecord | None:
    """Return the record of a `kage protect` whose service is not among the hierarchy's resources yet."""
    for record in status.operations:
        if (record.hierarchy, record.kind) == (hierarchy.name, PROTECT) and all(
            resource.kit in {"mirror", "filesystem"} for resource in hierarchy.resources
        ):
            return record
    return None


def may_run_unseen(hierarchy: HierarchyView) -> bool:
    """Return whether a hierarchy that no reachable node runs may be running beyond a partition."""
    authority = hierarchy.authority
    if authority is None or not authority.may_be_elsewhere or hierarchy.held or hierarchy.term == 0:
        return False
    return all(view.phase in {"probing", "stopped", "unknown"} for view in hierarchy.nodes.values())


def service_state(status: StatusReport, hierarchy: HierarchyView) -> str:
    """Return `SERVING`, `INTERRUPTED`, or `UNKNOWN` if the reporting node has no evidence for either."""
    if status.removed_by or status.may_be_clone or may_run_unseen(hierarchy):
        return UNKNOWN
    if hierarchy.owner is None:
        return INTERRUPTED
    owner = hierarchy.nodes.get(hierarchy.owner)
    if owner is None or owner.phase == "unknown":
        return _state_without_owner(status, hierarchy)
    if owner.phase == "probing" and owner.waits is None:
        return UNKNOWN
    failed = list_broken(hierarchy)
    down = [*failed, *_tags_of_paths(hierarchy, "failed"), *list_withheld(status, hierarchy)]
    if interrupts_service(hierarchy.resources, down):
        return INTERRUPTED
    if hierarchy.move is not None and hierarchy.move.draining:
        return SERVING
    # A start never completes while an optional resource fails, although the others serve.
    has_started = owner.phase == "running" or (
        owner.phase == "starting"
        and bool(failed)
        and not interrupts_service(hierarchy.resources, _not_running(hierarchy, hierarchy.owner))
    )
    if not has_started or is_down_for_restart(hierarchy):
        return INTERRUPTED
    return (
        UNKNOWN if interrupts_service(hierarchy.resources, _tags_of_paths(hierarchy, "unknown")) else SERVING
    )


def is_planned(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Return whether planned work explains why the hierarchy is not known to serve its clients."""
    if service_state(status, hierarchy) == SERVING:
        return False
    if hierarchy.held or (is_left_running(hierarchy) and _owner_standing(status, hierarchy) == "left"):
        return True
    states = {record.state for record in status.operations if record.hierarchy == hierarchy.name}
    if "interrupted" in states and list_withheld(status, hierarchy):
        return False
    if hierarchy.maintenance is not None:
        return _owner_standing(status, hierarchy) != "lost"
    if hierarchy.move is None or not hierarchy.move.planned:
        is_broken = interrupts_service(hierarchy.resources, list_broken(hierarchy))
        return is_down_for_restart(hierarchy) and not is_broken
    if hierarchy.owner is not None:
        return (
            not failed_on(hierarchy, hierarchy.owner) or hierarchy.nodes[hierarchy.owner].phase == "stopping"
        )
    is_blocked = any(_is_blocked(view.waits) for view in hierarchy.nodes.values() if view.waits is not None)
    return hierarchy.term == 0 or (not is_blocked and any(view.eligible for view in hierarchy.nodes.values()))


def is_down_for_restart(hierarchy: HierarchyView) -> bool:
    """Return whether an operator's restart is stopping, or has stopped, a resource that clients need."""
    if hierarchy.owner is None or not is_restarting(hierarchy):
        return False
    return interrupts_service(hierarchy.resources, _restarting_tags(hierarchy))


def health_during_restart(status: StatusReport, hierarchy: HierarchyView) -> str:
    """Return the health of an interrupted hierarchy, which is "down" unless probes vouch for its restart."""
    paths = [path for path in hierarchy.client_paths if path.state != "unverified"]
    covered = {path.tag for path in paths}
    if not (paths and is_restarting(hierarchy) and is_planned(status, hierarchy)):
        return "down"
    for resource in hierarchy.resources:  # Each resource precedes its dependencies.
        covered.update(resource.depends_on if resource.tag in covered else ())
    covered.update(item.tag for item in hierarchy.resources if item.is_address)
    covered.difference_update(item.tag for item in hierarchy.resources if item.kit in _UNPROBED_KITS)
    unprobed = _restarting_tags(hierarchy) - covered
    if interrupts_service(hierarchy.resources, unprobed) or any(path.why for path in paths):
        return "down"
    return "degraded" if all(path.state == "ok" for path in paths) else "unknown"


def standbys(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the nodes for which no obstacle to a takeover from the owner is known."""
    return [name for name in list_willing(status, hierarchy) if not hierarchy.nodes[name].shortfalls]


def list_with_other_settings(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the nodes that could take over, but would not run with the owner's settings."""
    return [name for name in list_willing(status, hierarchy) if differs_in_settings(hierarchy.nodes[name])]


def differs_in_settings(view: HierarchyOnNode) -> bool:
    """Return whether a standby has readiness problems, all of which are differences in settings."""
    checks = [(phrase or {}).get("check") for phrase in view.shortfall_phrases]
    return len(checks) == len(view.shortfalls) > 0 and SETTINGS_CHECKS.issuperset(checks)


def has_own_changes(view: HierarchyOnNode) -> bool:
    """Return whether a standby's settings are known to have a change that the owner's lack."""
    return any(
        phrase.get("check") in {CheckId.CHANGED_ON_STANDBY, CheckId.CONFLICT}
        or phrase.get("cause", {}).get("id") == "changed-on-former-owner"
        for phrase in filter(None, view.shortfall_phrases)
    )


def list_willing(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the nodes that would try to take over from the owner, whatever their readiness checks found."""
    barred = list_barred(status, hierarchy)
    return [
        name
        for name, view in hierarchy.nodes.items()
        if name != hierarchy.owner
        and name not in barred
        and (view.eligible or view.awaits_check)
        and not (view.lacks_quorum or lacks_arbiter(status, name))
    ]


def list_barred(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the standbys on which the start order or a guided operation would keep the service down."""
    records = find_barring_operations(status, hierarchy)
    return [
        name
        for name in hierarchy.nodes
        if name != hierarchy.owner
        and (hierarchy.awaited or any(_bars_start(record, hierarchy, name) for record in records))
    ]


def find_barring_operations(status: StatusReport, hierarchy: HierarchyView) -> list[OperationRecord]:
    """Return the guided operations that would keep the service from starting on some standby."""
    others = [name for name in hierarchy.nodes if name != hierarchy.owner]
    return [
        record
        for record in status.operations
        if record.hierarchy == hierarchy.name and any(_bars_start(record, hierarchy, name) for name in others)
    ]


def has_standby(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Return whether any node is expected to take over if the owner fails."""
    return bool(standbys(status, hierarchy))


def lacks_arbiter(status: StatusReport, node: str) -> bool:
    """Return whether `node` would need the arbiter's vote for a takeover, and cannot get it."""
    if status.arbiter is None or not status.arbiter.needed:
        return False
    is_local_fault = node == status.node and bool(status.arbiter.trouble)
    return is_local_fault or any(view.name == node and view.lacks_arbiter for view in status.nodes)


def _bars_start(record: OperationRecord, hierarchy: HierarchyView, node: str) -> bool:
    """Return whether an operation keeps a resource that clients need from starting on `node`."""
    configured = {resource.tag for resource in hierarchy.resources}
    barred = record.list_barred(node, lacks_data=not configured.issuperset(record.awaited))
    return interrupts_service(hierarchy.resources, configured.intersection(barred))


def _restarting_tags(hierarchy: HierarchyView) -> set[str]:
    states = ((resource.tag, resource.nodes.get(hierarchy.owner or "")) for resource in hierarchy.resources)
    down = {tag for tag, status in states if status and (status.action or status.state not in RUNNING_STATES)}
    return down.difference(stopped_resources(hierarchy))


def _tags_of_paths(hierarchy: HierarchyView, state: str) -> list[str]:
    return [path.tag for path in hierarchy.client_paths if path.state == state]


def _not_running(hierarchy: HierarchyView, node: str) -> list[str]:
    states = ((resource.tag, resource.nodes.get(node)) for resource in hierarchy.resources)
    return [tag for tag, status in states if status is None or status.state not in RUNNING_STATES]


def _state_without_owner(status: StatusReport, hierarchy: HierarchyView) -> str:
    """Return the state of a hierarchy whose owner sends no report."""
    waits = next((view.waits for view in hierarchy.nodes.values() if view.waits is not None), None)
    if waits is not None:
        return UNKNOWN if _is_blocked(waits) else INTERRUPTED
    standing = _owner_standing(status, hierarchy)
    is_gone = standing is None or (standing == "lost" and not is_left_running(hierarchy))
    return INTERRUPTED if is_gone else UNKNOWN


def _is_blocked(waits: WaitView) -> bool:
    """Return whether a takeover is refused because the hierarchy may be running beyond a partition."""
    return waits.reason in {"isolated", "votes"} or waits.answered is False


def _owner_standing(status: StatusReport, hierarchy: HierarchyView) -> str | None:
    return next((node.standing for node in status.nodes if node.name == hierarchy.owner), None)
