"""Waits until a hierarchy is where an operator wants it. Judges by reports alone and changes nothing."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from agent.api.analysis.lookup import find_hierarchy
from agent.api.analysis.verdict import reason, sentence, steps, whereabouts
from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import HierarchyView
from agent.cli.ui.status import DOING, doing, failure, goes_on

POLL_S = 0.1
IDLE_S = 60.0  # where nobody says how long to wait: without an action, each of which the agent ends in time
HOPELESS_AFTER_S = 2.0  # out of reach for so long is failed: reports of other nodes come in late


@dataclass(frozen=True)
class Observation:
    """One look at a hierarchy: there, or out of reach for a reason, or on its way."""

    reached: bool = False
    hopeless: str = ""
    text: str = ""  # what was reached, where that isn't the hierarchy's state


Goal = Callable[[HierarchyView], Observation]


@dataclass(frozen=True)
class Waited:
    """How waiting ended; `timed_out` tells giving up from failing."""

    reached: bool
    text: str
    took_s: float
    timed_out: bool = False


def in_service_on(node: str | None) -> Goal:
    """In service on that node (None: on any)."""

    def look(hierarchy: HierarchyView) -> Observation:
        owner = hierarchy.owner
        broken = failure(hierarchy)
        if (
            owner is not None
            and node in {None, owner}
            and _phase(hierarchy, owner) == "running"
            and not broken
        ):
            return Observation(reached=True)
        return Observation(hopeless=_stuck(hierarchy) or broken or _unfit(hierarchy, node))

    return look


def out_of_service(hierarchy: HierarchyView) -> Observation:
    """Held, and stopped on every node that is heard."""
    phases = {on.phase for on in hierarchy.nodes.values()}
    if hierarchy.held and hierarchy.owner is None and phases <= {"stopped", "unknown"}:
        return Observation(reached=True)
    return Observation(hopeless=_stuck(hierarchy))


def recovered(tag: str) -> Goal:
    """The resource is in service with its hierarchy; one held out of service only has failures to forget."""

    def look(hierarchy: HierarchyView) -> Observation:
        owner = hierarchy.owner
        if owner is None:
            return Observation(reached=hierarchy.held, hopeless=_unfit(hierarchy, None))
        on = next((each.nodes.get(owner) for each in hierarchy.resources if each.tag == tag), None)
        calm = on is not None and on.state in {"ISP", "ISU"} and on.action not in DOING
        if calm and _phase(hierarchy, owner) == "running":
            return Observation(reached=True)
        return Observation(hopeless=_stuck(hierarchy) or failure(hierarchy))

    return look


def stopped_alone(tag: str) -> Goal:
    """Out of service, while its hierarchy runs."""

    def look(hierarchy: HierarchyView) -> Observation:
        resource = next(each for each in hierarchy.resources if each.tag == tag)
        on = resource.nodes.get(hierarchy.owner or "")
        if on is None or on.action in DOING:
            return Observation()
        return (
            Observation(reached=True, text=f"{tag} is out of service on {hierarchy.owner}")
            if on.state == "OSU"
            else Observation(hopeless=f"{tag} can't be stopped, and keeps running")
        )

    return look


def wait(
    client: AgentClient, name: str, goal: Goal, *, limit_s: float | None, tell: Callable[[str], None]
) -> Waited:
    """Look again and again until `goal` is reached, out of reach, or `limit_s` has passed.

    `limit_s` None: until no action has run for `IDLE_S`, as a database may take minutes to recover. `tell`
    gets what is in progress. An agent that doesn't answer is waited for as long, then Unreachable is raised.
    """
    began = busy_at = time.monotonic()
    hopeless_since: float | None = None
    while True:
        try:
            status = client.status()
        except Unreachable as exc:
            if is_over(limit_s, began, busy_at):
                raise
            tell(exc.text)
            time.sleep(POLL_S)
            continue
        now, hierarchy = time.monotonic(), find_hierarchy(status, name)
        took_s = now - began
        if hierarchy is None:
            return Waited(reached=False, text=f"{name} is no longer configured", took_s=took_s)
        look = goal(hierarchy)
        if look.reached:
            text = look.text or f"{hierarchy.name} is {whereabouts(hierarchy)}"
            return Waited(reached=True, text=text, took_s=took_s)
        hopeless_since = (hopeless_since or now) if look.hopeless else None
        if hopeless_since is not None and now - hopeless_since >= HOPELESS_AFTER_S:
            return Waited(reached=False, text=look.hopeless, took_s=took_s)
        if goes_on(hierarchy):
            busy_at = time.monotonic()
        progress = doing(hierarchy) or _held_up(hierarchy, status.node)
        if is_over(limit_s, began, busy_at):
            text = f"not reached in time: {progress}"
            return Waited(reached=False, text=text, took_s=time.monotonic() - began, timed_out=True)
        tell(progress)
        time.sleep(POLL_S)


def is_over(limit_s: float | None, began: float, busy_at: float) -> bool:
    """Is it time to give up? `busy_at`: when an action was seen last."""
    now = time.monotonic()
    return now - busy_at >= IDLE_S if limit_s is None else now - began >= limit_s


def _held_up(hierarchy: HierarchyView, seen_from: str) -> str:
    """Where it is, what it waits for, and what an operator can do about it."""
    return ". ".join([sentence(hierarchy), *steps(hierarchy, seen_from)])


def _phase(hierarchy: HierarchyView, node: str) -> str:
    return hierarchy.nodes[node].phase if node in hierarchy.nodes else "unknown"


def _stuck(hierarchy: HierarchyView) -> str:
    stuck = [name for name, on in hierarchy.nodes.items() if on.phase == "stuck"]
    return f"a resource can't be stopped on {', '.join(stuck)}" if stuck else ""


def _unfit(hierarchy: HierarchyView, node: str | None) -> str:
    """Why nothing will start where it is wanted; empty as long as something may."""
    wanted = {name: on for name, on in hierarchy.nodes.items() if node in {None, name}}
    if any(on.eligible or on.phase not in {"stopped", "unknown"} for on in wanted.values()):
        return ""
    return "; ".join(reason("unfit", node=name, why=on.why_not or "?") for name, on in wanted.items())
