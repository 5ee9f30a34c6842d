"""Reports on stderr that a move or stop has waited for a load balancer's requests, or has cut some."""

import time

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.event_filter import HistoryQuery
from agent.api.reports import HierarchyView
from agent.api.reports.balancers import BALANCERS
from agent.health.goals import Goal, Observation
from agent.terminal.output import print_error
from agent.terminal.waiting.aborts import events_since


class DrainReporter:
    """The observer of one command's wait for `goal`. The progress line shows the drain while it lasts."""

    def __init__(self, client: AgentClient, goal: Goal) -> None:
        self._client, self._goal, self._since_time = client, goal, time.time()
        self._balancers = set[str]()
        self._drained_s = 0.0

    def evaluate(self, hierarchy: HierarchyView) -> Observation:
        """Evaluate the goal, and record the progress of a drain."""
        self._balancers = {resource.tag for resource in hierarchy.resources if resource.kit in BALANCERS}
        if hierarchy.move is not None and hierarchy.move.draining:
            self._drained_s = time.time() - self._since_time
        return self._goal(hierarchy)

    def report(self) -> None:
        """Print the duration of a noticeable drain, and the warnings of the load balancers' stops."""
        if self._drained_s >= 1:
            print_error(f"the drain waited {self._drained_s:.0f} s for slow requests, while serving clients")
        if not self._balancers:
            return
        try:
            history = self._client.history(HistoryQuery(severity="warning"))
        except ApiError:
            return  # The command's result does not depend on the events.
        for event in events_since(history, self._since_time):
            if event.kind == "stop-forced" and event.tag in self._balancers:
                print_error(f"warning: {event.tag} on {event.node}: {event.text}")
