"""Finds the running resources that a new configuration would stop, move or break. It changes nothing.

Invariants:
- A configuration is rejected if its new check does not find a working resource healthy within its timeout.
- A configuration is rejected if it sets a timeout below what that action has recently taken on this node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from agent.config.diff import InService
from agent.config.model import Config
from agent.config.toml.durations import format_duration
from agent.core.effects import Notice
from agent.core.enums import RUNS, Action, Health, Outcome, PeerStanding, Phase
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster, Hierarchy, Resource
from agent.core.node import Node
from agent.core.policy.switchback import preferred
from agent.core.resources.machine import limit_ms
from agent.core.state import Activity, Goal
from recovery_kits.contract import Check, Kit, KitError, Unanswered
from recovery_kits.linux.exhaustion import is_shortage

LATELY = 3  # times that it was done: one that was slow long ago doesn't count for ever
UNTRIED_MS = 1_000  # the least for what was never done here

_KEYS = {Action.RESTORE: "restore", Action.REMOVE: "remove", Action.RECOVER: "recover"}


async def hurt_by(
    node: Node,
    before: Config,
    after: Config,
    *,
    retuned: Collection[Tag],
    kits: Mapping[Tag, Kit[Any]],
    notices: Collection[Notice],
) -> list[str]:
    """Why what is in service wouldn't go on as it does; `kits` are the new ones, `notices` this node's."""
    served = {tag for each in in_service(node).values() for tag in each.tags}
    tried, reasons = list[Resource](), list[str]()
    for was, now in _pairs(before, after):
        if was.tag in served:
            reasons += _too_short(was, now, notices)
        if works(node, was.tag):
            if was.tag in retuned or _checks_otherwise(was, now):
                tried.append(now)
        elif was.tag in served and now.limits.check_ms < min(was.limits.check_ms, UNTRIED_MS):
            limit, least = format_duration(now.limits.check_ms), format_duration(UNTRIED_MS)
            reasons.append(
                f"{was.tag}: limits.quick_check would be {limit}, and that can't be tested here: write at "
                f"least {least}"
            )
    return [*reasons, *await _disagreements(kits, tried, _doubted(node))]


def works(node: Node, tag: Tag) -> bool:
    """Is it in service here, with all that was there before the last reload, and nothing known against it?

    So is what a starting agent has found running and not taken up yet. What a mistake in force keeps from
    coming up isn't protected from the configuration that fixes it.
    """
    return any(
        (
            life.goal is Goal.PROBE
            or (
                life.goal is Goal.UP and (life.arrived or any(each.added for each in life.resources.values()))
            )
        )
        and life.resources[tag].activity is Activity.ACTIVE
        and not life.resources[tag].failed_why
        for life in node.state.hierarchies.values()
        if tag in life.resources
    )


def moved_by(node: Node, after: Cluster) -> list[str]:
    """The hierarchies that run here and would go to another node, and don't by what is in force."""
    found, at = list[str](), node.state.stepped_at
    for spec in after.hierarchies:
        machine = node.parts.machines.get(spec.name)
        if machine is None or machine.phase is not Phase.RUNNING or preferred(node.parts, machine.spec, at):
            continue
        if (to := preferred(node.parts, spec, at)) is not None:
            found.append(f"{spec.name} moves to {to} (switchback is automatic)")
    return found


def stranded_by(node: Node, after: Cluster) -> Iterator[str]:
    """The hierarchies that would lose every node whose copy is in sync."""
    for spec in after.hierarchies:
        if not spec.replicated or (machine := node.parts.machines.get(spec.name)) is None:
            continue
        whole = [
            each for each in node.parts.authority.register(spec.name).in_sync if each in machine.spec.nodes
        ]
        if whole and set(whole).isdisjoint(spec.nodes):
            yield (
                f"{spec.name} would lose every copy that is in sync ({', '.join(whole)}): first let another "
                "node get a copy. If that data is lost, kage mirror status says how to continue without it"
            )


def ended_by(before: Config, after: Config) -> list[str]:
    """Where a pool may have an instance, and would have none any more."""
    left = {each.name: each.nodes for each in after.pools}
    ends = {
        each.name: [node for node in each.nodes if node not in left.get(each.name, ())]
        for each in before.pools
    }
    return [f"pool {name} ends on {', '.join(nodes)}" for name, nodes in ends.items() if nodes]


def altered(before: Config, after: Config) -> tuple[Tag, ...]:
    """The resources that are looked after by other parameters or limits."""
    return tuple(
        was.tag
        for was, now in _pairs(before, after)
        if was.limits != now.limits or before.resources[was.tag] != after.resources[now.tag]
    )


async def _disagreements(
    kits: Mapping[Tag, Kit[Any]], tried: Sequence[Resource], doubted: Collection[Tag]
) -> list[str]:
    """Which of these, that work, wouldn't by their new checks; of `doubted` ones nobody can tell anyway."""
    known = [each for each in tried if each.tag in kits and each.check_interval_ms]
    checks = await asyncio.gather(*(_check(kits[each.tag], each.limits.check_ms) for each in known))
    return [
        f"{each.tag} works, and {_VERDICTS[check.health]}: {check.why}{_if_wrong(each.tag, check)}"
        for each, check in zip(known, checks, strict=True)
        if check.health is Health.FAILED or (check.health is Health.UNKNOWN and each.tag not in doubted)
    ]


def _if_wrong(tag: Tag, check: Check) -> str:
    """The check in force may be the one that is mistaken: then the way to the new one."""
    if check.health is not Health.FAILED:
        return ""
    return f" (correct the check; if {tag} really doesn't work: kage stop {tag} --above, then try again)"


def _too_short(before: Resource, after: Resource, notices: Collection[Notice]) -> Iterator[str]:
    """The new time limits by which an action of this resource would be cut off."""
    for action, key in _KEYS.items():
        limit = limit_ms(after.limits, action)
        if limit >= limit_ms(before.limits, action):
            continue
        took = _took_ms(after.tag, action, notices)
        if limit < (UNTRIED_MS if took is None else took):
            known = f"this action never ran here: write at least {format_duration(UNTRIED_MS)}"
            if took is not None:
                known = f"the action took {format_duration(took)} here recently"
            yield f"{after.tag}: limits.{key} would be {format_duration(limit)}, and {known}"


def _doubted(node: Node) -> set[Tag]:
    """Of which nobody can tell how they are."""
    lives = [each.resources.items() for each in node.state.hierarchies.values()]
    return {tag for each in lives for tag, life in each if life.unknown_why}


def _pairs(before: Config, after: Config) -> Iterator[tuple[Resource, Resource]]:
    """Each resource that both have, as it is and as it would be."""
    known = {each.tag: each for spec in before.cluster.hierarchies for each in spec.resources}
    for spec in after.cluster.hierarchies:
        yield from ((known[each.tag], each) for each in spec.resources if each.tag in known)


def _checks_otherwise(was: Resource, now: Resource) -> bool:
    """Has the same check less time than before, or is it a new one?"""
    return now.limits.check_ms < was.limits.check_ms or bool(
        now.check_interval_ms and not was.check_interval_ms
    )


_VERDICTS = {
    Health.FAILED: "with its new parameters its check fails",
    Health.UNKNOWN: "with its new parameters its state is unknown",
}


def _took_ms(tag: Tag, action: Action, notices: Collection[Notice]) -> int | None:
    """The longest of the last times that it was done; None: never."""
    took = [
        each.took_ms
        for each in notices
        if (each.outcome, each.tag, each.action) == (Outcome.OK, tag, action) and each.took_ms is not None
    ]
    return max(took[-LATELY:], default=None)


async def _check(kit: Kit[Any], limit_ms: int) -> Check:
    try:
        async with asyncio.timeout(limit_ms / 1_000):
            return await kit.quick_check()
    except TimeoutError:
        return Check.failed(f"its check isn't done within {format_duration(limit_ms)} (limits.quick_check)")
    except Unanswered as error:
        return Check.unknown(error.reason)
    except KitError as error:
        return Check.failed(error.reason)
    except Exception as error:  # noqa: BLE001 (somebody else's code runs here: anything may come out)
        why = f"{type(error).__name__}: {error}"
        return Check.unknown(why) if is_shortage(error) else Check.failed(why)


def in_service(node: Node) -> dict[HierarchyId, InService]:
    """Every hierarchy of which something runs or may run, with the node where it does."""
    found = {spec.name: _where(node, spec) for spec in node.state.cluster.hierarchies}
    return {name: each for name, each in found.items() if each is not None}


def _where(node: Node, spec: Hierarchy) -> InService | None:
    me, parts = node.state.me, node.parts
    here = [each.tag for each in spec.resources if parts.resource_is_active(each.tag)]
    if here:
        return InService(me, here)
    owner = parts.authority.register(spec.name).owner
    peers = [peer for peer in node.state.peers if peer != owner]
    if owner is not None and owner != me:
        peers.insert(0, owner)
    return next((each for peer in peers if (each := _on_peer(node, spec, peer, owner)) is not None), None)


def _on_peer(node: Node, spec: Hierarchy, peer: NodeId, owner: NodeId | None) -> InService | None:
    """What a peer runs of it. An owner that isn't heard may run all; one that doesn't know it, nothing."""
    if peer not in node.state.peers:
        return None
    every = [each.tag for each in spec.resources]
    state = node.state.peers[peer]
    if state.standing is not PeerStanding.ALIVE or state.report is None:
        return InService(peer, every) if peer == owner else None
    report = node.parts.reported(peer, spec.name)
    if report is None:
        return None
    runs = [each.tag for each in report.resources if each.state in RUNS]
    return InService(peer, runs) if runs or peer == owner else None
