"""Single resources that an operator stops while their hierarchy stays in service.

Keeps: nothing that depends on a stopped resource goes on without it; what was stopped stays so, also when the
agent is restarted, until an operator starts it, or its hierarchy starts anew, here or elsewhere.
"""

from __future__ import annotations

from agent.core.ids import Tag
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal

STOP, START = "stop", "start"  # verbs of `messages.AskKit` that the core answers, and no kit


def stop(machine: HierarchyMachine, tag: Tag, *, above: bool) -> str:
    """Why it can't be stopped alone; empty: it is being stopped. `above`: with what depends on it."""
    name, resources = machine.spec.name, machine.life.resources
    if machine.life.goal is not Goal.UP or not machine.life.arrived:
        return f"{name} is starting or stopping: try again when it is in service"
    parents = [each for each in machine.above(tag) if not resources[each].stopped]
    if parents and not above:
        return f"{', '.join(parents)} would have to stop, too; to do that: kage stop {tag} --above"
    going = {tag, *parents}
    if all(each in going or life.stopped for each, life in resources.items()):
        return f"nothing of {name} would be left; to stop all of it: kage out-of-service {name}"
    for each in going:
        life = resources[each]
        life.stopped, life.failed_why, life.unknown_why, life.needs_recovery = True, "", "", False
    if machine.life.trouble is not None and machine.life.trouble.tag in going:
        machine.life.trouble = None
    return ""


def start(machine: HierarchyMachine, tag: Tag) -> str:
    """Why it can't be started; empty: it is, after what it depends on."""
    name, resources = machine.spec.name, machine.life.resources
    if machine.life.goal is not Goal.UP:
        return f"{name} isn't in service here; to start all of it: kage in-service {name}"
    for each in (tag, *machine.below(tag)):
        resources[each].stopped = False
    return ""
