"""What a new agent makes of a hierarchy whose first checks didn't all say that it runs."""

from __future__ import annotations

from agent.core.context import NodeContext
from agent.core.effects import CancelAction, Effect
from agent.core.enums import Action
from agent.core.ids import Instant, later
from agent.core.model import Resource
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Goal


def is_taken_to_run(machine: HierarchyMachine, spec: Resource) -> bool:
    """Nothing can tell, and other resources run here."""
    is_unknown = machine.life.resources[spec.tag].activity is Activity.UNKNOWN
    return is_unknown and spec.check_interval_ms == 0 and machine.some_active


def needs_no_start(machine: HierarchyMachine) -> bool:
    """Everything runs or is taken to, but for what an operator stopped."""
    if machine.life.goal is not Goal.PROBE:
        return machine.all_active  # what is unknown is being removed
    return all(
        life.activity is Activity.ACTIVE or life.stopped or is_taken_to_run(machine, spec)
        for spec, life in machine.each()
    )


def probe_again(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """While nothing may be started: ask at each interval about what gave no answer. All of it may run."""
    effects = list[Effect]()
    if machine.life.goal is not Goal.PROBE or not machine.some_active:
        return effects
    for spec, life in machine.each():
        is_open = life.activity is Activity.UNKNOWN and life.unknown_why and spec.check_interval_ms
        is_idle = life.running is None and not life.stopped
        if is_open and is_idle and parts.deadlines.passed(life.check_at, at):
            life.check_at = later(at, spec.check_interval_ms)
            effects.append(machine.start(spec, Action.CHECK, at))
    return effects


def end_probes(machine: HierarchyMachine) -> list[Effect]:
    """It may be started: that waits for no answer."""
    running = [life.running for _, life in machine.each() if life.running and not life.running.cancelled]
    for each in running:
        each.cancelled = True
    return [CancelAction(each.id) for each in running]
