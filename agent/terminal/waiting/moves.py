"""The goal of every command that moves a hierarchy: the hierarchy is in service on another node."""

from agent.api.client import AgentClient
from agent.api.lookup import find_hierarchy
from agent.api.reports import HierarchyView, StatusReport
from agent.health.goals import (
    Goal,
    Observation,
    describe_departure,
    describe_failure,
    describe_stop_failure,
    in_service_on,
    is_making_progress,
    phase_on,
)
from agent.health.service_state import failed_on
from agent.terminal.waiting.aborts import AbortWatcher
lazy from recovery_kits.registry import kits


class MoveWatcher:
    """The source of the goals of one command's moves. Create it before the command is sent."""

    def __init__(self, client: AgentClient, before: StatusReport) -> None:
        self._before, self._aborts = before, AbortWatcher(client)

    def arrival(self, name: str, node: str | None, *, may_roll_back: bool = True) -> Goal:
        """Return the goal that the hierarchy `name` is in service on `node` (None: on any node)."""
        before = find_hierarchy(self._before, name)
        if before is None or node is None or not may_roll_back:
            return self._verify(in_service_on(node))
        return self._verify(moved_to(node, before))

    def departure(self, name: str, origin: str, before: HierarchyView | None = None) -> Goal:
        """Return the goal that the hierarchy `name` is in service on any node other than `origin`.

        With `before`, its state when the move began, the goal also reports a rollback.
        """

        def evaluate(hierarchy: HierarchyView) -> Observation:
            owner = hierarchy.owner
            if owner == origin:
                failed = [node for node, state in hierarchy.nodes.items() if node != origin and state.failed]
                if failed and before and before.owner == origin and hierarchy.term > before.term:
                    return moved_to(failed[0], before)(hierarchy)
                text = _describe_stay(hierarchy, origin)
                if not text and hierarchy.move is None and (reason := self._aborts.postponement(name)):
                    text = f"{name} stays on {origin} until the obstacle is gone. {reason}"
                return Observation(blocker=describe_stop_failure(hierarchy), text=text)
            observation = in_service_on(None)(hierarchy)
            if not observation.blocker:
                return observation
            if phase_on(hierarchy, owner or "") == "stopping":
                return Observation()  # The target has failed, and hands the hierarchy to the next node.
            advice = _recovery(hierarchy, owner) if owner in hierarchy.nodes else ""
            advice = _describe_late_rollback(hierarchy, origin) + advice
            return Observation(
                blocker=f"{name} has left {origin}, but is not in service: {observation.blocker}{advice}"
            )

        return self._verify(evaluate)

    def awaits_aws(self, hierarchy: HierarchyView) -> bool:
        """Return whether the departure of a hierarchy has not begun, because its target cannot use AWS."""
        return hierarchy.move is None and self._aborts.awaits_aws(hierarchy.name)

    def _verify(self, goal: Goal) -> Goal:
        """Add the conditions that apply to every move."""
        origin, cause = "", ""  # The node to which the hierarchy may return, and the path's last error.

        def evaluate(hierarchy: HierarchyView) -> Observation:
            nonlocal origin, cause
            if cause and origin and in_service_on(origin)(hierarchy).reached:
                text = f"{hierarchy.name} has returned to {origin}, because {cause}"
                return self._unmet_client_path(hierarchy) or Observation(text=text, rolled_back=True)
            if not (observation := goal(hierarchy)).reached:
                return observation
            paths = hierarchy.client_paths
            origin = next((path.returns_to for path in paths if path.returns_to), origin)
            for path in paths:
                if path.why and path.state in {"pending", "failed"}:
                    cause = f"{path.address} on {hierarchy.owner} did not answer {path.node}: {path.why}"
                    cause += _describe_override(hierarchy) if path.node != hierarchy.owner else ""
            return self._unmet_client_path(hierarchy) or observation

        return self._aborts.guard(evaluate)

    def _unmet_client_path(self, hierarchy: HierarchyView) -> Observation | None:
        """Describe an address that has answered before and does not yet answer again, or return None."""
        place = f"{hierarchy.name} runs on {hierarchy.owner}"
        before = find_hierarchy(self._before, hierarchy.name) or hierarchy
        way_back = f" --node {before.owner}" if before.owner in (hierarchy.ranking or ()) else ""
        is_rescue = any(path.state == "failed" and path.node != before.owner for path in before.client_paths)
        may_return = any(path.returns_to for path in hierarchy.client_paths)
        for path in hierarchy.client_paths:
            is_from_origin = path.state == "failed" and path.node == before.owner != hierarchy.owner
            if is_from_origin and (
                is_rescue or (not may_return and self._aborts.was_rescued(hierarchy.name))
            ):
                text = (
                    f"{place}, but {path.tag} does not answer {path.node} at {path.address}: {path.why}. "
                    f"{path.node} was unreachable before the move, so the fault may be in its network. "
                    "Test the address from a client"
                )
                return Observation(failed=True, text=text)
            if path.state == "failed":
                text = (
                    f"{place}, but {path.tag} does not answer {path.node} at {path.address} "
                    f"as it did before: {path.why}"
                )
                if may_return:
                    return Observation(text=f"{text}. The owner is checking the way back")
                command = f"kage switchover {hierarchy.name}{way_back}"
                return Observation(
                    failed=True, text=f"{text}. Repair that, or move the service again with: {command}"
                )
            if path.state == "unknown":
                return Observation(
                    failed=True, text=f"{place}, but {path.node} cannot test {path.address}: {path.why}"
                )
        if addresses := [path.address for path in hierarchy.client_paths if path.state == "pending"]:
            return Observation(text=f"{place}; waiting for an answer at {addresses[0]}")
        return None


def moved_to(node: str, before: HierarchyView) -> Goal:
    """Return the goal that a hierarchy, whose state was `before`, is switched over to `node`.

    If the switchover fails, the wait continues while the previous owner takes the hierarchy back.
    """
    origin, in_service = before.owner, in_service_on(node)
    if origin is None or origin == node or phase_on(before, origin) != "running":
        return in_service
    has_begun = False

    def evaluate(hierarchy: HierarchyView) -> Observation:
        nonlocal has_begun
        observation = in_service(hierarchy)
        has_begun = has_begun or hierarchy.move is not None or hierarchy.term > before.term
        if not observation.blocker and (reason := _describe_overtaking(hierarchy, before, node, has_begun)):
            return Observation(blocker=f"the switchover to {node} was overtaken: {reason}")
        if observation.reached or hierarchy.term <= before.term or node not in hierarchy.nodes:
            return observation
        failed, phase = f"the switchover to {node} failed", phase_on(hierarchy, origin)
        cause = describe_departure(hierarchy, node) or f"{node} did not take over"
        if hierarchy.owner == origin and phase == "running":
            text = f"{failed} and was rolled back; {hierarchy.name} is in service on {origin} again"
            return Observation(text=f"{text}. Cause: {cause}{_recovery(hierarchy, node)}", rolled_back=True)
        is_returning = phase == "starting" or phase_on(hierarchy, node) == "stopping"
        if not observation.blocker or (is_returning and is_making_progress(hierarchy)):
            return Observation(text=_describe_stall(hierarchy, node, origin))
        if hierarchy.owner == origin and describe_failure(hierarchy):
            text = f"{failed}, and so did the rollback to {origin}; {hierarchy.name} is down"
            causes = f"{cause}; {observation.blocker}"
            return Observation(blocker=f"{text}. Causes: {causes}{_recovery(hierarchy, origin)}")
        return Observation(
            blocker=f"{failed}: {observation.blocker}{_describe_late_rollback(hierarchy, origin)}"
        )

    return evaluate


def _describe_overtaking(hierarchy: HierarchyView, before: HierarchyView, node: str, has_begun: bool) -> str:
    """Describe the result of another command that has replaced the move to `node`, or return ""."""
    name, owner = hierarchy.name, hierarchy.owner
    if owner is None:
        return f"an operator has taken {name} out of service" if hierarchy.held else ""
    if owner == node or hierarchy.move is not None or phase_on(hierarchy, owner) != "running":
        return ""
    if owner != before.owner:
        return f"another move has taken {name} to {owner}"
    return (
        f"another command has kept {name} on {owner}" if has_begun and hierarchy.term == before.term else ""
    )


def _describe_override(hierarchy: HierarchyView) -> str:
    """Return a sentence to append that tells how to keep a hierarchy on a node that no standby can probe."""
    return (
        '. If only the probe is blocked, set client_probes = "owner", or '
        f"run: kage switchover {hierarchy.name} --node {hierarchy.owner} --force"
    )


def _describe_late_rollback(hierarchy: HierarchyView, origin: str) -> str:
    """Return a sentence to append if `origin` has a replica and cannot take the hierarchy back yet, or ""."""
    state = hierarchy.nodes.get(origin)
    if state is None or state.eligible or not state.copies:
        return ""
    return f". A rollback to {origin} waits until that node is eligible again ({state.why_not})"


def _describe_stay(hierarchy: HierarchyView, origin: str) -> str:
    """Describe a hierarchy that has no standby to move to. Return "" if it has one."""
    others = {name: state for name, state in hierarchy.nodes.items() if name != origin}
    if any(state.eligible for state in others.values()):
        return ""
    reasons = "; ".join(f"{name}: {state.why_not or 'not eligible'}" for name, state in others.items())
    return (
        f"{hierarchy.name} stays on {origin} until a standby can take over "
        f"({reasons or 'no standby is configured'})"
    )


def _describe_stall(hierarchy: HierarchyView, node: str, origin: str) -> str:
    """Describe a switchover whose target is retrying a start, and its rollback. Return "" if it is not."""
    if hierarchy.owner != node or phase_on(hierarchy, node) != "starting":
        return ""
    for resource in reversed(hierarchy.resources):
        state = resource.nodes.get(node)
        if state is None or not state.why or state.state not in {"OSU", "unknown"}:
            continue
        text = f"{hierarchy.name} is down, and {node} is retrying the start of {resource.tag}: {state.why}."
        if hierarchy.maintenance is not None or not hierarchy.nodes[origin].eligible:
            return f"{text} The switchover cannot be rolled back to {origin} at present"
        exception = f", unless {origin} has no access to AWS either" if _uses_aws(hierarchy) else ""
        return (
            f"{text} The switchover is rolled back to {origin} when the restore timeout of {resource.tag} "
            f"has passed (5 minutes by default){exception}"
        )
    return ""


def _uses_aws(hierarchy: HierarchyView) -> bool:
    found = (kits().get(resource.kit) for resource in hierarchy.resources)
    return any(kit is not None and kit.aws_services for kit in found)


def _recovery(hierarchy: HierarchyView, node: str) -> str:
    """Return a sentence to append that tells how to clear a failure on `node`, or "" if there is none."""
    # A start that was abandoned without a result leaves no failed resource, only the node's failure record.
    tag = next(iter(failed_on(hierarchy, node)), hierarchy.nodes[node].failed)
    return f". After you fix the problem, run: kage recover {tag}" if tag else ""
