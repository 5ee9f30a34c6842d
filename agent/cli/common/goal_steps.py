"""Pairs a request to the agent with the goal for which the command then waits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from agent.api.analysis.goals import Goal
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, HierarchyView
from agent.cli.common.goals import recovered


class Step(NamedTuple):
    """A command for the agent, and the goal that the hierarchy or resource `name` must then reach."""

    name: str
    send: Callable[[], AnswerReport]
    goal: Goal


def start_steps(client: AgentClient, hierarchy: HierarchyView, tags: Sequence[str]) -> list[Step]:
    """Return the steps that start the resources `tags`. A resource's start includes its dependencies."""
    included = {
        tag for resource in hierarchy.resources if resource.tag in tags for tag in resource.depends_on
    }
    return [
        Step(tag, partial(client.start_alone, tag), recovered(tag)) for tag in tags if tag not in included
    ]
