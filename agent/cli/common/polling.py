"""Polls the agent's status until a hierarchy reaches a goal state, such as in service on a given node.

The module only reads status reports; it sends no commands.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from agent.api.analysis.lookup import find_hierarchy
from agent.api.analysis.verdict import (
    failed_on,
    reason_text,
    recommended_steps,
    verdict_headline,
    verdict_sentence,
)
from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import HierarchyView
from agent.cli.ui.status import ACTION_LABELS, describe_actions, describe_failure, is_making_progress

POLL_INTERVAL_S = 0.1
# Without an explicit timeout, waiting ends once no resource action has run for this long. A running action
# cannot extend the wait forever, because the agent enforces the action's own timeout.
IDLE_TIMEOUT_S = 60.0
# A goal must stay blocked for this long to count as failed, because reports from other nodes arrive late.
BLOCKED_GRACE_S = 2.0


@dataclass(frozen=True)
class Observation:
    """The result of evaluating a goal against one status report: reached, blocked, or still in progress."""

    reached: bool = False
    blocker: str = ""  # Why the goal currently cannot be reached; empty if it still can.
    text: str = ""  # Describes the observed state if the hierarchy's own summary does not.
    rolled_back: bool = False  # The goal has definitely failed, and the previous state is restored.


Goal = Callable[[HierarchyView], Observation]


@dataclass(frozen=True)
class WaitResult:
    """The outcome of waiting for a goal. `timed_out` distinguishes a timeout from a definite failure."""

    reached: bool
    text: str
    took_s: float
    timed_out: bool = False
    rolled_back: bool = False


def in_service_on(node: str | None) -> Goal:
    """Return the goal that a hierarchy is in service on `node`, or on any node if `node` is None."""

    def evaluate(hierarchy: HierarchyView) -> Observation:
        owner = hierarchy.owner
        failure_text = describe_failure(hierarchy)
        if (
            owner is not None
            and node in {None, owner}
            and _phase(hierarchy, owner) == "running"
            and not failure_text
        ):
            return Observation(reached=True)
        return Observation(
            blocker=_stop_failure(hierarchy) or failure_text or _ineligibility(hierarchy, node)
        )

    return evaluate


def moved_to(node: str, before: HierarchyView) -> Goal:
    """Return the goal that a hierarchy, whose state was `before`, is switched over to `node`.

    If the switchover fails, the wait continues while the previous owner takes the hierarchy back.
    """
    origin, in_service = before.owner, in_service_on(node)
    if origin is None or origin == node or _phase(before, origin) != "running":
        return in_service

    def evaluate(hierarchy: HierarchyView) -> Observation:
        observation = in_service(hierarchy)
        if observation.reached or hierarchy.term <= before.term or node not in hierarchy.nodes:
            return observation
        failed, phase = f"the switchover to {node} failed", _phase(hierarchy, origin)
        cause = hierarchy.nodes[node].why_not or f"{node} did not take over"
        if hierarchy.owner == origin and phase == "running":
            text = f"{failed} and was rolled back; {hierarchy.name} is in service on {origin} again"
            return Observation(text=f"{text}. Cause: {cause}{_recovery(hierarchy, node)}", rolled_back=True)
        is_returning = phase == "starting" or _phase(hierarchy, node) == "stopping"
        if not observation.blocker or (is_returning and is_making_progress(hierarchy)):
            return Observation(text=_describe_stall(hierarchy, node, origin))
        if hierarchy.owner == origin and describe_failure(hierarchy):
            text = f"{failed}, and so did the rollback to {origin}; {hierarchy.name} is down"
            causes = f"{cause}; {observation.blocker}"
            return Observation(blocker=f"{text}. Causes: {causes}{_recovery(hierarchy, origin)}")
        return Observation(blocker=f"{failed}: {observation.blocker}")

    return evaluate


def out_of_service(hierarchy: HierarchyView) -> Observation:
    """Evaluate the goal that a hierarchy is held out of service and stopped on every reachable node."""
    phases = {state.phase for state in hierarchy.nodes.values()}
    if hierarchy.held and hierarchy.owner is None and phases <= {"stopped", "unknown"}:
        return Observation(reached=True)
    return Observation(blocker=_stop_failure(hierarchy))


def recovered(tag: str) -> Goal:
    """Return the goal that the resource `tag` is in service and its hierarchy is running.

    A hierarchy that an operator holds out of service meets the goal at once, because recovering it only
    clears the recorded failures.
    """

    def evaluate(hierarchy: HierarchyView) -> Observation:
        owner = hierarchy.owner
        if owner is None:
            return Observation(reached=hierarchy.held, blocker=_ineligibility(hierarchy, None))
        state = next(
            (resource.nodes.get(owner) for resource in hierarchy.resources if resource.tag == tag), None
        )
        is_stable = state is not None and state.state in {"ISP", "ISU"} and state.action not in ACTION_LABELS
        if is_stable and _phase(hierarchy, owner) == "running":
            return Observation(reached=True)
        return Observation(blocker=_stop_failure(hierarchy) or describe_failure(hierarchy))

    return evaluate


def resource_stopped(tag: str) -> Goal:
    """Return the goal that the resource `tag` is out of service on the node that still runs its hierarchy."""

    def evaluate(hierarchy: HierarchyView) -> Observation:
        resource = next(view for view in hierarchy.resources if view.tag == tag)
        state = resource.nodes.get(hierarchy.owner or "")
        if state is None or state.action in ACTION_LABELS:
            return Observation()
        if state.state != "OSU" and is_making_progress(hierarchy):
            return Observation()  # The resources above it are still being stopped.
        return (
            Observation(reached=True, text=f"{tag} is out of service on {hierarchy.owner}")
            if state.state == "OSU"
            else Observation(blocker=f"{tag} failed to stop and is still running")
        )

    return evaluate


def wait(
    client: AgentClient, name: str, goal: Goal, *, timeout_s: float | None, on_progress: Callable[[str], None]
) -> WaitResult:
    """Poll the status of the hierarchy `name` until `goal` is reached, stays blocked, or times out.

    If `timeout_s` is None, the wait times out once no resource action has run for `IDLE_TIMEOUT_S`, because a
    database may need minutes to recover. `on_progress` receives a description of the current activity after
    each poll. If the agent does not respond, polling continues until the timeout and then raises
    `Unreachable`.
    """
    started_at = last_activity_at = time.monotonic()
    blocked_since: float | None = None
    while True:
        try:
            status = client.status()
        except Unreachable as exc:
            if has_timed_out(timeout_s, started_at, last_activity_at):
                raise
            on_progress(exc.text)
            time.sleep(POLL_INTERVAL_S)
            continue
        now, hierarchy = time.monotonic(), find_hierarchy(status, name)
        elapsed_s = now - started_at
        if hierarchy is None:
            return WaitResult(reached=False, text=f"{name} is no longer configured", took_s=elapsed_s)
        observation = goal(hierarchy)
        if observation.reached:
            text = observation.text or f"{hierarchy.name} is {verdict_headline(hierarchy)}"
            return WaitResult(reached=True, text=text, took_s=elapsed_s)
        if observation.rolled_back:
            return WaitResult(reached=False, text=observation.text, took_s=elapsed_s, rolled_back=True)
        blocked_since = (blocked_since or now) if observation.blocker else None
        if blocked_since is not None and now - blocked_since >= BLOCKED_GRACE_S:
            return WaitResult(reached=False, text=observation.blocker, took_s=elapsed_s)
        if is_making_progress(hierarchy):
            last_activity_at = time.monotonic()
        progress = describe_actions(hierarchy) or _describe_delay(hierarchy, status.node)
        if has_timed_out(timeout_s, started_at, last_activity_at):
            text = f"timed out; current state: {observation.text or progress}"
            return WaitResult(reached=False, text=text, took_s=time.monotonic() - started_at, timed_out=True)
        on_progress(progress)
        time.sleep(POLL_INTERVAL_S)


def has_timed_out(timeout_s: float | None, started_at: float, last_activity_at: float) -> bool:
    """Return whether a wait has timed out.

    The limit is `timeout_s` after `started_at` or, if `timeout_s` is None, `IDLE_TIMEOUT_S` after
    `last_activity_at` (when a resource action was last seen running). Both times come from the monotonic
    clock.
    """
    now = time.monotonic()
    return now - last_activity_at >= IDLE_TIMEOUT_S if timeout_s is None else now - started_at >= timeout_s


def _describe_delay(hierarchy: HierarchyView, seen_from: str) -> str:
    """Describe a hierarchy's state, what it is waiting for, and the steps that an operator can take."""
    *sentences, last = f"{verdict_sentence(hierarchy)}.", *recommended_steps(hierarchy, seen_from)
    # A step may end with a command. The last one gets no full stop, so that it can be copied.
    return " ".join([*(f"{sentence.removesuffix('.')}." for sentence in sentences), last])


def _phase(hierarchy: HierarchyView, node: str) -> str:
    return hierarchy.nodes[node].phase if node in hierarchy.nodes else "unknown"


def _describe_stall(hierarchy: HierarchyView, node: str, origin: str) -> str:
    """Describe a switchover whose target is retrying a start, and its rollback. Return "" if it is not."""
    if hierarchy.owner != node or _phase(hierarchy, node) != "starting":
        return ""
    for resource in reversed(hierarchy.resources):
        state = resource.nodes.get(node)
        if state is None or not state.why or state.state not in {"OSU", "unknown"}:
            continue
        text = f"{hierarchy.name} is down, and {node} is retrying the start of {resource.tag}: {state.why}."
        if hierarchy.maintenance is not None or not hierarchy.nodes[origin].eligible:
            return f"{text} The switchover cannot be rolled back to {origin} at present"
        return (
            f"{text} The switchover is rolled back to {origin} when the restore timeout of {resource.tag} "
            f"has passed (5 minutes by default), unless {origin} has no access to AWS either"
        )
    return ""


def _recovery(hierarchy: HierarchyView, node: str) -> str:
    """Return a sentence to append that tells how to clear a failure on `node`, or "" if there is none."""
    # A start that was abandoned without a result leaves no failed resource, only the node's failure record.
    why_not = hierarchy.nodes[node].why_not
    tags = failed_on(hierarchy, node) or [
        resource.tag for resource in hierarchy.resources if why_not.startswith(f"{resource.tag} failed")
    ]
    return f". After you fix the problem, run: kage recover {tags[0]}" if tags else ""


def _stop_failure(hierarchy: HierarchyView) -> str:
    stuck = [name for name, state in hierarchy.nodes.items() if state.phase == "stuck"]
    text, cause = (
        f"a resource of the hierarchy failed to stop on {', '.join(stuck)}",
        describe_failure(hierarchy),
    )
    return (f"{text}: {cause}" if cause else text) if stuck else ""


def _ineligibility(hierarchy: HierarchyView, node: str | None) -> str:
    """Return why the hierarchy cannot start on `node` (None: on any node), or "" if it still may."""
    candidates = {name: state for name, state in hierarchy.nodes.items() if node in {None, name}}
    if any(state.eligible or state.phase not in {"stopped", "unknown"} for state in candidates.values()):
        return ""
    return "; ".join(
        reason_text("unfit", node=name, why=state.why_not or "?") for name, state in candidates.items()
    )
