"""Read-only analysis of which running resources a new configuration would stop, move or break.

Invariants:
- A configuration is rejected if its new quick check does not find a working resource healthy within the new
  timeout.
- A configuration is rejected if it sets a timeout below the time that the action has recently taken on this
  node.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from agent.config.model import Config
from agent.config.toml.durations import format_duration
from agent.core.authority.forced_quorum import is_forced
from agent.core.effects import Notice
from agent.core.enums import Action, Health, Outcome, Phase
from agent.core.ids import HierarchyId, Tag
from agent.core.locations import InService, in_service
from agent.core.model import Cluster, Resource
from agent.core.node import Node
from agent.core.policy.moves.switchback import preferred_node
from agent.core.policy.ownership.definitions import is_missed_change
from agent.core.resources.machine import action_timeout_ms
from agent.core.state import Activity, Goal
from agent.core.text.output import join_output
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.probe import Probe, build_probes
from recovery_kits.contract import Check, Kit, KitError, Unanswered
from recovery_kits.linux.exhaustion import is_resource_exhaustion

RECENT_RUNS = (
    3  # Only this many recent runs of an action count, so that one slow run is eventually forgotten.
)
MIN_UNTESTED_TIMEOUT_MS = 1_000  # the minimum timeout for an action that has never run on this node

_TIMEOUT_KEYS = {Action.RESTORE: "restore", Action.REMOVE: "remove", Action.RECOVER: "recover"}


async def find_disruptions(
    node: Node,
    before: Config,
    after: Config,
    *,
    retuned: Collection[Tag],
    kits: Mapping[Tag, Kit[Any]],
    notices: Collection[Notice],
) -> list[str]:
    """Return the reasons why the configuration `after` would disrupt resources that are in service.

    Shortened timeouts are compared with the recent durations in `notices`, this node's event log. Working
    resources that are `retuned` (have new parameters) or get a stricter check are checked once with `kits`,
    the kits built from `after`.
    """
    in_service_tags = {tag for service in in_service(node).values() for tag in service.tags}
    to_check, reasons = list[Resource](), list[str]()
    for old, new in _common_resources(before, after):
        if old.tag in in_service_tags:
            reasons += _too_short_timeouts(old, new, notices)
        if is_working(node, old.tag):
            if old.tag in retuned or _has_stricter_check(old, new):
                to_check.append(new)
        elif old.tag in in_service_tags and new.limits.check_ms < min(
            old.limits.check_ms, MIN_UNTESTED_TIMEOUT_MS
        ):
            timeout, minimum = format_duration(new.limits.check_ms), format_duration(MIN_UNTESTED_TIMEOUT_MS)
            reasons.append(
                f"{old.tag}: timeouts.quick_check would be {timeout}, which cannot be tested because the "
                f"resource is not running normally on this node. Set the timeout to at least {minimum}."
            )
    return [
        *reasons,
        *await _run_new_checks(kits, build_probes(after, kits), to_check, _unknown_resources(node)),
    ]


def is_working(node: Node, tag: Tag) -> bool:
    """Return whether a resource is active on this node, has no known failure, and is fully in service.

    Its hierarchy must have finished starting, apart from resources that the last reload added. A resource
    that a starting agent has found running, but has not adopted yet, also counts. A hierarchy that cannot
    start because of a mistake in the active configuration does not count, so the change that fixes the
    mistake is not blocked.
    """
    return any(
        (
            hierarchy.goal is Goal.PROBE
            or (
                hierarchy.goal is Goal.UP
                and (hierarchy.arrived or any(resource.added for resource in hierarchy.resources.values()))
            )
        )
        and hierarchy.resources[tag].activity is Activity.ACTIVE
        and not hierarchy.resources[tag].failed_why
        for hierarchy in node.state.hierarchies.values()
        if tag in hierarchy.resources
    )


def describe_moves(node: Node, after: Cluster) -> list[str]:
    """Describe each hierarchy running on this node that `after` would move by automatic switchback.

    Hierarchies that the active configuration would move anyway are omitted.
    """
    moves, at = list[str](), node.state.stepped_at
    for spec in after.hierarchies:
        machine = node.context.machines.get(spec.name)
        if (
            machine is None
            or machine.phase is not Phase.RUNNING
            or preferred_node(node.context, machine.spec, at)
        ):
            continue
        if (target := preferred_node(node.context, spec, at)) is not None:
            moves.append(f"{spec.name} moves to {target} (switchback is automatic)")
    return moves


def describe_lost_replicas(node: Node, after: Cluster) -> Iterator[str]:
    """Yield an error for each hierarchy from which `after` removes every node with an in-sync replica."""
    for spec in () if is_forced(node.state.cluster, after) else after.hierarchies:
        if not spec.replicated or (machine := node.context.machines.get(spec.name)) is None:
            continue
        in_sync = [
            name for name in node.context.authority.register(spec.name).in_sync if name in machine.spec.nodes
        ]
        if in_sync and set(in_sync).isdisjoint(spec.nodes):
            yield (
                f"{spec.name} would lose all of its in-sync replicas ({', '.join(in_sync)}). Resync a "
                "replica on another node first. If the data is lost, kage mirror status shows how to "
                "continue without it."
            )


def describe_stopped_pools(before: Config, after: Config) -> list[str]:
    """Describe each managed pool that `after` removes from nodes on which it may have an instance."""
    remaining = {pool.name: pool.nodes for pool in after.pools}
    removed = {
        pool.name: [node for node in pool.nodes if node not in remaining.get(pool.name, ())]
        for pool in before.pools
    }
    return [f"pool {name} will stop on {', '.join(nodes)}" for name, nodes in removed.items() if nodes]


def stop_timeout_s(cluster: Cluster, tags: Collection[Tag], *, prolonged: bool = True) -> float:
    """Return the longest time that stopping the resources in `tags`, one after another, may take.

    Unless `prolonged` is false, that includes the extra time of applications that are still working.
    """
    resources = (resource for spec in cluster.hierarchies for resource in spec.resources)
    return sum(
        (resource.max_stop_ms if prolonged else resource.limits.remove_ms) / 1_000 + 1.0
        for resource in resources
        if resource.tag in tags
    )


def altered_resources(before: Config, after: Config) -> tuple[Tag, ...]:
    """Return the tags of the resources whose parameters or timeouts differ between two configurations."""
    return tuple(
        old.tag
        for old, new in _common_resources(before, after)
        if old.limits != new.limits or before.resources[old.tag] != after.resources[new.tag]
    )


def describe_joins(before: Config, after: Config) -> Iterator[Phrase]:
    """Describe the resources that `after` moves into another hierarchy that already exists."""
    tags = {spec.name: {resource.tag for resource in spec.resources} for spec in before.cluster.hierarchies}
    for spec in after.cluster.hierarchies:
        for old in tags if spec.name in tags else ():
            moved = [resource.tag for resource in spec.resources if resource.tag in tags[old]]
            if moved and old != spec.name:
                yield message("would-join", tags=moved, old=old, new=spec.name)


async def _run_new_checks(
    kits: Mapping[Tag, Kit[Any]],
    probes: Mapping[Tag, Probe],
    resources: Sequence[Resource],
    already_unknown: Collection[Tag],
) -> list[str]:
    """Run the new quick checks on working `resources`, and return an error for each check that does not pass.

    An unknown result is tolerated for resources in `already_unknown`, whose state the active configuration
    cannot determine either.
    """
    checkable = [resource for resource in resources if resource.tag in kits and resource.check_interval_ms]
    checks = await asyncio.gather(
        *(_run_checks(resource, kits[resource.tag], probes.get(resource.tag)) for resource in checkable)
    )
    return [
        f"{resource.tag} is working, but {_VERDICTS[check.health]}: {join_output(check.why, check.output)}"
        f"{_failed_check_advice(resource.tag, check)}"
        for resource, check in zip(checkable, checks, strict=True)
        if check.health is Health.FAILED
        or (check.health is Health.UNKNOWN and resource.tag not in already_unknown)
    ]


def _failed_check_advice(tag: Tag, check: Check) -> str:
    """Return advice to append to a failed check, or "" for any other result.

    The new check may be right and the active one wrong, so the advice covers both cases.
    """
    if check.health is not Health.FAILED:
        return ""
    return f" (correct the check; or, if {tag} really is broken, run kage stop {tag} --above and retry)"


def _too_short_timeouts(before: Resource, after: Resource, notices: Collection[Notice]) -> Iterator[str]:
    """Yield an error message for each shortened timeout that would interrupt an action of this resource."""
    for action, key in _TIMEOUT_KEYS.items():
        timeout_ms = action_timeout_ms(after.limits, action)
        if timeout_ms >= action_timeout_ms(before.limits, action):
            continue
        took_ms = _recent_duration_ms(after.tag, action, notices)
        if timeout_ms < (MIN_UNTESTED_TIMEOUT_MS if took_ms is None else took_ms):
            reason = (
                "the action has never run on this node. Set the timeout to at least "
                f"{format_duration(MIN_UNTESTED_TIMEOUT_MS)}."
            )
            if took_ms is not None:
                reason = f"the action recently took {format_duration(took_ms)} on this node"
            yield f"{after.tag}: timeouts.{key} would be {format_duration(timeout_ms)}, but {reason}"


def _unknown_resources(node: Node) -> set[Tag]:
    """Return the tags of the resources whose state on this node currently cannot be determined."""
    by_hierarchy = [hierarchy.resources.items() for hierarchy in node.state.hierarchies.values()]
    return {tag for resources in by_hierarchy for tag, record in resources if record.unknown_why}


def _common_resources(before: Config, after: Config) -> Iterator[tuple[Resource, Resource]]:
    """Yield the old and the new definition of each resource that exists in both configurations."""
    old = {resource.tag: resource for spec in before.cluster.hierarchies for resource in spec.resources}
    for spec in after.cluster.hierarchies:
        yield from ((old[resource.tag], resource) for resource in spec.resources if resource.tag in old)


def _has_stricter_check(old: Resource, new: Resource) -> bool:
    """Return whether `new` shortens the timeout of a resource's quick check, or turns periodic checks on."""
    return new.limits.check_ms < old.limits.check_ms or bool(
        new.check_interval_ms and not old.check_interval_ms
    )


_VERDICTS = {
    Health.FAILED: "the resource's quick check fails with the new parameters",
    Health.UNKNOWN: "the resource's state cannot be determined with the new parameters",
}


def _recent_duration_ms(tag: Tag, action: Action, notices: Collection[Notice]) -> int | None:
    """Return the longest duration among the recent successful runs of an action, or None if it has none."""
    durations = [
        notice.took_ms
        for notice in notices
        if (notice.outcome, notice.tag, notice.action) == (Outcome.OK, tag, action)
        and notice.took_ms is not None
    ]
    return max(durations[-RECENT_RUNS:], default=None)


async def _run_checks(resource: Resource, kit: Kit[Any], probe: Probe | None) -> Check:
    """Run a resource's quick check and its health check, and return the worse result."""
    check = (
        Check.ok() if resource.health_check_only else await _run_quick_check(kit, resource.limits.check_ms)
    )
    if probe is None or check.health is Health.FAILED:
        return check
    result = await probe.run()
    return check if result.health is Health.OK else result


async def _run_quick_check(kit: Kit[Any], timeout_ms: int) -> Check:
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            return await kit.quick_check()
    except TimeoutError:
        return Check.failed(f"the check timed out after {format_duration(timeout_ms)} (timeouts.quick_check)")
    except Unanswered as error:
        return Check.unknown(error.reason, output=error.output)
    except KitError as error:
        return Check.failed(error.reason, output=error.output)
    except Exception as error:  # noqa: BLE001 (a third-party kit can raise any exception)
        reason = f"{type(error).__name__}: {error}"
        return Check.unknown(reason) if is_resource_exhaustion(error) else Check.failed(reason)


def exposed_to_change(node: Node, after: Cluster) -> dict[HierarchyId, InService]:
    """Return the result of `in_service` without the hierarchies that already run elsewhere as in `after`.

    This lets a node activate a change that it missed, even if the owner is unreachable.
    """
    missed = {spec.name for spec in after.hierarchies if is_missed_change(node.context, spec)}
    return {
        name: service
        for name, service in in_service(node).items()
        if name not in missed or service.node == node.state.me
    }
