"""The rules for `track` resources, whose health check runs on every node and selects where a hierarchy runs.

The result describes the present, such as which node is a database's primary. Unlike a resource failure, it
is therefore not recorded against the node, and no timeout or operator is needed to clear it.

Invariants:
- A node is eligible for a hierarchy, and starts it, only while all of the hierarchy's tracked checks pass.
- Outside maintenance, an owner whose tracked check fails stops and releases the hierarchy, even if no other
  node is eligible. An UNKNOWN result stops nothing, and neither does a resource that was added to a running
  hierarchy and has never passed its check.
"""

from agent.core.context import NodeContext
from agent.core.effects import Effect
from agent.core.enums import Health
from agent.core.events import Tracked
from agent.core.ids import Tag
from agent.core.model import TrackResult
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal
from agent.core.text.ineligibility import describe
from agent.core.text.output import attach_output
from agent.core.text.phrases import Phrase, message


def handle_result(context: NodeContext, event: Tracked) -> list[Effect]:
    """Store the result of a tracked check. A resource that passes for the first time is no longer new."""
    for machine in context.machines.values():
        if (record := machine.state.resources.get(event.tag)) is not None:
            record.track = event.result
            if record.added and event.result.health is Health.OK:
                record.added = False
                return [context.authority.persist()]
    return []


def ineligibility(machine: HierarchyMachine) -> Phrase | None:
    """Return the reason why a tracked check keeps this node from starting the hierarchy, or None."""
    for tag in machine.tracked:
        result = machine.state.resources[tag].track
        if result is None:
            return message("unfit-check-pending", tag=tag)
        if result.health is not Health.OK:
            reason = message(
                "unfit-check-negative" if result.is_negative else "unfit-check-error", tag=tag, why=result.why
            )
            return attach_output(reason, result.output)
    return None


def ineligibility_reason(machine: HierarchyMachine) -> str:
    """Return the English text of `ineligibility`, or "" if there is no reason."""
    return describe(ineligibility(machine))


def failed_check(machine: HierarchyMachine) -> tuple[Tag, TrackResult] | None:
    """Return the tag and the result of a tracked check for which the owner must stop, or None."""
    hierarchy, records = machine.state, machine.state.resources
    # A restarted agent first waits for its peers' reports, because one of them may have taken over.
    if hierarchy.hands_off or (hierarchy.goal is Goal.PROBE and not hierarchy.settled):
        return None
    for tag in machine.tracked:
        result = records[tag].track
        is_unproven = records[tag].added and not all(record.added for record in records.values())
        if result is not None and result.health is Health.FAILED and not is_unproven:
            return tag, result
    return None
