"""Splits the event logs of all nodes into the runs of their agents, and indexes each run by hierarchy.

The `agent-started` event records since when no agent had been running, and the peers' `peer-lost` and
`peer-left` events refine that time. The runs are the same for every hierarchy, so they are derived once.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from itertools import chain, pairwise
from math import inf
from operator import attrgetter

from agent.api.reports import EventView

# Tolerance for the end of an agent's run: a power failure loses about the last 30 s of disk writes.
RUN_END_TOLERANCE_S = 60.0
_PEER_EVENTS = {"peer-lost", "peer-left", "peer-alive"}

Events = Mapping[str, Sequence[EventView]]  # By node, oldest first.
_PeerEvents = Mapping[str, Sequence[EventView]]  # The events about one node, by the peer that logged them.


class AgentRun:
    """One run of a node's agent, from its start to its exit, with the events that it recorded."""

    def __init__(
        self, events: Sequence[EventView], until: float | None, reason: str = "", *, lost: bool = False
    ) -> None:
        self.events = events
        self.until = until  # End time of the run, or None if the agent is still running.
        self.reason = reason  # The reason why the run ended.
        self.lost = lost  # The peers declared the node lost.
        self._by_hierarchy = defaultdict[str | None, list[int]](list)
        self._by_tag = defaultdict[str, list[int]](list)
        self._self_fences = list[int]()
        for position, event in enumerate(events):
            self._by_hierarchy[event.hierarchy].append(position)
            if isinstance(tag := event.tag or (event.phrase or {}).get("tag"), str):
                self._by_tag[tag].append(position)
            if event.kind == "fencing-myself" and event.hierarchy is None:
                self._self_fences.append(position)

    def select(self, hierarchy: str, tags: Collection[str]) -> list[EventView]:
        """Return the events that name a hierarchy or one of `tags`, and the self-fences of the whole node."""
        tagged = (self._by_tag.get(tag, ()) for tag in tags)
        positions = {*self._by_hierarchy.get(hierarchy, ()), *self._self_fences, *chain.from_iterable(tagged)}
        return [self.events[position] for position in sorted(positions)]


Runs = Mapping[str, Sequence[AgentRun]]  # By node, oldest first.


def find_runs(events: Events, unreachable: Collection[str]) -> Generator[None, None, Runs]:
    """Return the runs of each node's agent. `unreachable` lists the nodes whose latest events are missing.

    This generator yields after each run to let `run_in_slices` pause the work.
    """
    about = defaultdict[str | None, dict[str, list[EventView]]](dict)
    for node, log in events.items():
        for event in sorted((event for event in log if event.kind in _PEER_EVENTS), key=attrgetter("time")):
            about[event.peer].setdefault(node, []).append(event)
        yield
    runs = {node: list[AgentRun]() for node in events}
    for node, log in events.items():
        for run in _split_runs(node, log, about[node], is_reachable=node not in unreachable):
            runs[node].append(run)
            yield
    return runs


def silence_start(event: EventView) -> float:
    """Return the start time of the heartbeat silence, agent downtime, stop or action that `event` reports."""
    return event.time - (event.took_ms or 0) / 1_000


def _split_runs(
    node: str, log: Sequence[EventView], peer_events: _PeerEvents, *, is_reachable: bool
) -> Iterator[AgentRun]:
    starts = [index for index, event in enumerate(log) if event.kind == "agent-started" or not index]
    for start, end in pairwise([*starts, len(log)]):
        events, next_start = log[start:end], log[end] if end < len(log) else None
        if next_start is None and is_reachable:
            yield AgentRun(events, None)
            continue
        until = events[-1].time
        if next_start is not None and next_start.took_ms is not None:  # Otherwise the downtime is unknown.
            until = max(until, silence_start(next_start))
        report = _find_exit(peer_events, until - RUN_END_TOLERANCE_S, next_start.time if next_start else inf)
        if report is None:
            yield AgentRun(events, until, f"no agent was running on {node}")
        else:
            reason = f"{node}: {report.text}"
            yield AgentRun(events, silence_start(report), reason, lost=report.kind == "peer-lost")


def _find_exit(peer_events: _PeerEvents, since: float, until: float) -> EventView | None:
    """Return the earliest of the peers' last reports in a period that an agent was lost or had left."""
    reports = []
    for events in peer_events.values():
        count = bisect_left(events, until, key=attrgetter("time"))
        if count and (last := events[count - 1]).kind != "peer-alive" and last.time >= since:
            reports.append(last)
    return min(reports, key=silence_start, default=None)
