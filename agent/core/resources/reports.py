"""What other nodes and people are told of each resource of a hierarchy."""

from __future__ import annotations

from collections.abc import Sequence

from agent.core.enums import REMOVALS, Action, ResourceState
from agent.core.ids import Tag
from agent.core.messages import ResourceReport, brief
from agent.core.model import Resource
from agent.core.state import Activity, Goal, ResourceLife, RunningAction

STOPPED = "an operator stopped it alone"


class ResourceReports:
    """Those of one hierarchy. Of hundreds few change in a step: nothing is made anew that says the same."""

    def __init__(self, resources: Sequence[tuple[Resource, ResourceLife]]) -> None:
        self._resources = resources
        self._facts: list[tuple[object, ...]] = [()] * len(resources)  # that the reports were made from
        self._reports: tuple[ResourceReport, ...] = ()

    def of(self, goal: Goal) -> tuple[ResourceReport, ...]:
        """As they are while the node wants this of the hierarchy."""
        facts: list[tuple[object, ...]] = [
            (goal, life.activity, life.failed_why, life.unknown_why, life.stopped, _shown(life.running))
            for _, life in self._resources
        ]
        if facts != self._facts:
            known = self._reports or (None,) * len(facts)
            self._reports = tuple(
                _report(spec.tag, life, goal) if report is None or now != then else report
                for (spec, life), now, then, report in zip(
                    self._resources, facts, self._facts, known, strict=True
                )
            )
            self._facts = facts
        return self._reports


def _report(tag: Tag, life: ResourceLife, goal: Goal) -> ResourceReport:
    if life.failed_why:
        state, why = ResourceState.OSF, life.failed_why
    elif life.activity is Activity.ACTIVE:
        watched = goal is Goal.UP and not life.unknown_why
        state, why = ResourceState.ISP if watched else ResourceState.ISU, life.unknown_why
    elif life.running is not None and life.running.action in REMOVALS:
        state, why = ResourceState.ISU, life.unknown_why
    elif life.activity is Activity.INACTIVE:
        state, why = ResourceState.OSU, STOPPED if life.stopped else ""
    else:
        state, why = ResourceState.UNKNOWN, life.unknown_why
    return ResourceReport(tag=tag, state=state, action=_shown(life.running), why=brief(why))


def _shown(running: RunningAction | None) -> Action | None:
    """The action that people are told of: those that only look change nothing."""
    if running is None or running.action in (Action.CHECK, Action.REASSERT):
        return None
    return running.action
