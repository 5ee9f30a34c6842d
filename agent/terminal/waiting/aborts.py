"""Detects that an owner has aborted or postponed a planned move, which leaves no trace in a status report."""

import time

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.event_filter import HistoryQuery
from agent.api.reports import EventView, HierarchyView
from agent.api.reports.history import HistoryReport
from agent.health.goals import Goal, Observation, describe_failure, is_making_progress

QUERY_INTERVAL_S = 0.5  # A move that is faster than this causes no query.


class AbortWatcher:
    """Follows the cluster's events for the moves that are aborted after the watcher's creation."""

    def __init__(self, client: AgentClient) -> None:
        self._client, self._since_time = client, time.time()
        self._query_at, self._cursor = time.monotonic() + QUERY_INTERVAL_S, ""
        self._causes = dict[str | None, str]()
        self._rescued = set[str]()
        self._postponements = dict[str | None, EventView]()

    def cause(self, name: str) -> str:
        """Return the text of the alarm that has aborted the move of a hierarchy, or "" if there is none."""
        if time.monotonic() >= self._query_at:
            self._query()
            self._query_at = time.monotonic() + QUERY_INTERVAL_S
        return self._causes.get(name, "")

    def postponement(self, name: str) -> str:
        """Return the warning that has postponed the move of a hierarchy, or "". `cause` fetches it."""
        return self._postponements[name].text if name in self._postponements else ""

    def awaits_aws(self, name: str) -> bool:
        """Return whether the move of a hierarchy was postponed because AWS is unavailable to the target."""
        return name in self._postponements and _message_id(self._postponements[name]) == "move-awaits-aws"

    def was_rescued(self, name: str) -> bool:
        """Return whether the new owner keeps a hierarchy because its origin was already unreachable."""
        self._query()
        return name in self._rescued

    def guard(self, goal: Goal) -> Goal:
        """Return a goal that is like `goal`, but fails with the cause once the move is aborted."""

        def evaluate(hierarchy: HierarchyView) -> Observation:
            observation = goal(hierarchy)
            if observation.reached or not (cause := self.cause(hierarchy.name)):
                return observation
            owner, failure = hierarchy.nodes.get(hierarchy.owner or ""), describe_failure(hierarchy)
            text = f"{cause.removesuffix('.')}. {hierarchy.name} is"
            if owner is not None and owner.phase == "running" and not failure:
                return Observation(text=f"{text} in service on {hierarchy.owner} again", rolled_back=True)
            if is_making_progress(hierarchy) and not failure:
                return Observation(text=f"{text} not in service again yet")
            return Observation(
                blocker=f"{text} not in service again yet" + (f": {failure}" if failure else "")
            )

        return evaluate

    def _query(self) -> None:
        try:
            report = self._client.history(HistoryQuery(severity="warning", after=self._cursor))
        except ApiError:
            return  # The caller's status requests report an agent that stays unavailable.
        self._cursor = report.after
        for event in events_since(report, self._since_time):
            if _message_id(event) == "move-aborted":
                self._causes[event.hierarchy] = event.text
            elif _message_id(event) in {"move-postponed", "move-awaits-aws"}:
                self._postponements[event.hierarchy] = event
            elif _message_id(event) == "return-declined":
                facts = event.phrase or {}
                why = facts.get("why")
                if isinstance(why, dict) and why.get("id") == "return-unreachable":
                    self._rescued.add(facts["hierarchy"])


def _message_id(event: EventView) -> object:
    return (event.phrase or {}).get("id")


def events_since(report: HistoryReport, since_time: float) -> list[EventView]:
    """Return the events from `since_time` on this node's clock, allowing for the other nodes' clocks."""
    ahead_s = {source.node: (source.clock_ahead_ms or 0) / 1_000 for source in report.nodes}
    return [event for event in report.events if event.time - ahead_s.get(event.node, 0.0) >= since_time]
