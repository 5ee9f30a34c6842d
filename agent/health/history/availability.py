"""Computes a hierarchy's uptime, downtime and unobserved time from the event logs of all nodes.

A node's own events give the hierarchy's state on that node while its agent was running (`agent_runs`).

Invariants:
- Time that no agent observed counts as unknown, never as in service.
- Time before a hierarchy was first in service counts as unknown, never as an outage.
- A deleted hierarchy has no outage, so a new one with its name inherits none.
- Probes and stalls only turn uptime into an outage, so they never shorten one.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, dropwhile, groupby
from math import inf
from operator import attrgetter, itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from agent.api.reports import AvailabilityView, EventView, ResourceView, ServicePeriodView, SpanView
from agent.core.text import legacy_text
from agent.health.history.agent_runs import AgentRun, Runs, silence_start
from agent.health.service_state import interrupts_service

UP, FAILURE, PLANNED, UNKNOWN = "in-service", "failure", "planned", "unknown"
OFF = "off"  # A per-node state: the node does not run the hierarchy, which is not a failure in itself.
DELETED = "deleted"  # A per-node state: the hierarchy has left the configuration.
_START_EVENTS = {"adopted", "in-service"}
MAX_GAP_S = 1.0  # The first probes and checks start within this time after a start or a repair.
_LASTING_FAULTS = {"client-path-failed", "writes-stalled"}
# The other events end a fault, and may tell for how long it has lasted.
_FAULT_EVENTS = {
    *_LASTING_FAULTS,
    "client-path-ok",
    "client-path-dropped",
    "writes-resumed",
    "resource-failed",
}
_POOL_EVENTS = {"pool-down", "pool-up"}
_STOP_EVENTS = {  # Events that start to stop a hierarchy, and the category of the downtime that follows.
    "move-begun": PLANNED,
    "failover-begun": FAILURE,
    "ownership-lost": FAILURE,
    "fencing-myself": FAILURE,
    "out-of-service": FAILURE,  # Applies only if none of the events above came first.
}

_Key = tuple[object, ...]  # The node, the address or the kind, and the resource of a fault.
_FaultChange = tuple[_Key, EventView | None]  # None ends all faults whose keys start with this one.


class _Run(NamedTuple):
    """One run of a node's agent, with the events of one hierarchy up to the time at which the run ended."""

    agent: AgentRun
    events: Sequence[EventView]


class _StateChange(NamedTuple):
    """A change of a hierarchy's state on one node. The state applies from `time` until the next change."""

    time: float
    node: str
    kind: str
    reason: str = ""
    alive: bool = True  # Whether the node's agent is running.


class _Span(NamedTuple):
    since: float
    kind: str
    reason: str
    node: str = ""


def availability(
    hierarchy: str,
    agent_runs: Runs,
    *,
    since: float,
    until: float,
    tags: Collection[str] = (),
    resources: Sequence[ResourceView] = (),
    may_run_unseen: bool = False,
) -> AvailabilityView:
    """Compute the uptime, downtime and outages of a hierarchy between `since` and `until`.

    `tags` lists the hierarchy's resources, because the events of a load balancer's pools name only the
    resource. Without `resources`, the failure of any resource counts as an outage. `may_run_unseen` means
    that an unreachable node may be running the hierarchy, so the time since it was last seen in service is
    not known to be an outage.
    """
    tags = {*tags, *(resource.tag for resource in resources)}
    runs = {node: [_select(run, hierarchy, tags) for run in agent_runs[node]] for node in agent_runs}
    changes = [
        change for node in runs for change in _state_changes(hierarchy, node, runs[node], resources=resources)
    ]
    pieces = _with_observations(_cluster_spans(changes), hierarchy, resources, runs)
    if _includes_first_start(hierarchy, runs):
        pieces = dropwhile(lambda span: span.kind != UP, pieces)
        before = "the hierarchy had not been in service yet"
    else:
        before = "no events are stored for this period"
    pieces = _join_failures(list(pieces))
    if may_run_unseen:
        pieces = _doubt_last_outage(list(pieces))
    spans = list(_span_views(pieces, before, since, until))
    total_s = {kind: sum(span.length_s for span in spans if span.kind == kind) for kind in _KINDS}
    known_s = sum(total_s[kind] for kind in (UP, FAILURE, PLANNED))
    return AvailabilityView(
        hierarchy=hierarchy,
        percent=100 * total_s[UP] / known_s if known_s else None,
        in_service_s=total_s[UP],
        failure_s=total_s[FAILURE],
        planned_s=total_s[PLANNED],
        unknown_s=total_s[UNKNOWN],
        spans=[span for span in spans if span.kind != UP],
        periods=[
            ServicePeriodView(node=span.node, since_time=span.since_time, until_time=span.until_time)
            for span in spans
            if span.kind == UP
        ],
    )


_KINDS = (UP, FAILURE, PLANNED, UNKNOWN)


def _select(run: AgentRun, hierarchy: str, tags: Collection[str]) -> _Run:
    return _Run(
        run, [event for event in run.select(hierarchy, tags) if event.time <= (run.until or event.time)]
    )


def _join_failures(spans: Sequence[_Span]) -> Iterator[_Span]:
    """Drop the moment of uptime between a repair and the failure that the checks after it have found."""
    groups = [list(group) for _, group in groupby(spans, key=attrgetter("kind"))]
    for index, group in enumerate(groups):
        if group[0].kind == UP and 0 < index < len(groups) - 1:
            before, after = groups[index - 1][0], groups[index + 1][0]
            if before.kind == after.kind == FAILURE and after.since - group[0].since < MAX_GAP_S:
                continue
        yield from group


def _doubt_last_outage(spans: Sequence[_Span]) -> Iterator[_Span]:
    last_up = max((index for index, span in enumerate(spans) if span.kind == UP), default=-1)
    for index, span in enumerate(spans):
        is_doubtful = index > last_up and span.kind == FAILURE
        yield (
            _Span(span.since, UNKNOWN, "an unreachable node may be running the hierarchy")
            if is_doubtful
            else span
        )


def _includes_first_start(hierarchy: str, runs: Mapping[str, Sequence[_Run]]) -> bool:
    """Return whether the events reach back to a time when the hierarchy had never been in service."""
    starts = (
        event
        for run in chain.from_iterable(runs.values())
        for event in run.events
        if event.hierarchy == hierarchy and (event.kind in _START_EVENTS or event.reason == "first-start")
    )
    earliest = min(starts, key=lambda event: event.time, default=None)
    if earliest is not None and earliest.reason == "first-start":
        return True
    # An operator's command, such as the creation of a mirror, may also start a hierarchy for the first time.
    first_events = [node_runs[0].agent.events[0] for node_runs in runs.values() if node_runs]
    return bool(first_events) and all(map(_is_first_agent_start, first_events))


def _is_first_agent_start(event: EventView) -> bool:
    return event.kind == "agent-started" and event.took_ms is None


def _state_changes(
    hierarchy: str,
    node: str,
    runs: Sequence[_Run],
    *,
    resources: Sequence[ResourceView],
) -> Iterator[_StateChange]:
    """Yield a hierarchy's state changes on one node, in time order unless the clock was changed."""
    kind = UNKNOWN  # The hierarchy's state at the start of the next agent run.
    for run, next_run in zip(runs, [*runs[1:], None], strict=False):
        start, until = run.agent.events[0], run.agent.until
        # The host has rebooted since the previous run.
        booted = start.took_ms is not None and start.at_ms <= start.took_ms
        kind = OFF if booted or _is_first_agent_start(start) else kind
        yield _StateChange(
            start.time, node, kind, "the agent has not yet determined whether the hierarchy is running"
        )
        states, pools_down = _ResourceStates(resources), dict[tuple[str | None, str], str]()
        for event in _defer_drained_moves(_without_steps_of_stops(list(_hierarchy_events(hierarchy, run)))):
            if _is_deletion(event) and event.tag is None:
                yield _StateChange(event.time, node, DELETED, event.text)
                continue
            before = _as_served(kind, "", pools_down)[0]
            _track_pools(event, pools_down)
            new_kind, reason = states.apply(event, kind)
            served, reason = _as_served(new_kind, reason, pools_down)
            if served != before:
                # A stop that no earlier event announced interrupted the service when it began.
                is_unannounced = (event.kind == "out-of-service" or _is_removal(event)) and before == UP
                yield _StateChange(
                    silence_start(event) if is_unannounced else event.time, node, served, reason
                )
            kind = OFF if event.kind in _STOP_EVENTS else new_kind
        if until is None:
            return
        if kind == OFF:
            yield _StateChange(until, node, OFF, alive=False)
            continue
        kept_running = next_run is not None and _begins_with_adoption(hierarchy, next_run)
        ended = run.agent.lost and not kept_running
        yield _StateChange(until, node, FAILURE if ended else UNKNOWN, run.agent.reason, alive=False)
        kind = OFF if ended else UNKNOWN


def _begins_with_adoption(hierarchy: str, run: _Run) -> bool:
    kinds = (event.kind for event in _hierarchy_events(hierarchy, run) if event.kind not in _POOL_EVENTS)
    return next(kinds, "") == "adopted"


def _without_steps_of_stops(events: Sequence[EventView]) -> list[EventView]:
    """Return `events` without the removals that belong to a stop of the whole hierarchy."""
    result, stop_start = list[EventView](), inf
    for event in reversed(events):
        if event.kind == "out-of-service":
            stop_start = silence_start(event)
        if not (_is_removal(event) and event.time >= stop_start):
            result.append(event)
    return result[::-1]


def _defer_drained_moves(events: Iterable[EventView]) -> list[EventView]:
    """Return `events` with the start of each move postponed until its drain ceased to serve clients."""
    result, is_draining = list[EventView](), False
    moves = list[int]()  # The positions in `result` of the move in progress and of its redirections.
    reason = ""
    for event in events:
        if event.kind == "move-drain":
            is_draining = (event.phrase or {}).get("id") == "move-drain-begun"
            if not is_draining:
                result.append(replace(event, kind="move-begun", text=reason or event.text))
            while is_draining and moves:
                del result[moves.pop()]
        elif event.kind == "move-begun":
            reason = event.text
            if not is_draining:
                moves.append(len(result))
                result.append(event)
        else:
            result.append(event)
            if event.kind in _START_EVENTS or event.kind in _STOP_EVENTS:
                moves, is_draining = [], False
    return result


def _track_pools(event: EventView, pools_down: dict[tuple[str | None, str], str]) -> None:
    """Update the alarm texts of the pools without a healthy backend, by resource tag and pool name."""
    if event.kind in _STOP_EVENTS:
        pools_down.clear()
    elif event.kind in _POOL_EVENTS:
        key = event.tag, (event.phrase or {}).get("pool") or legacy_text.pool_of_event(event.text)
        if event.kind == "pool-down":
            pools_down[key] = event.text
        else:
            pools_down.pop(key, None)


def _as_served(kind: str, reason: str, pools_down: Mapping[tuple[str | None, str], str]) -> tuple[str, str]:
    """Return a state and its reason as clients see it: a load balancer without backends has failed."""
    return (FAILURE, next(iter(pools_down.values()))) if kind == UP and pools_down else (kind, reason)


def _hierarchy_events(hierarchy: str, run: _Run) -> Iterator[EventView]:
    """Return the events of a run that can change a hierarchy's state on the node."""
    return (
        event
        for event in run.events
        if event.hierarchy == hierarchy
        or (event.hierarchy is None and event.kind == "fencing-myself")
        or event.kind in _POOL_EVENTS
    )


class _ResourceStates:
    """The resources of a hierarchy that have started, stopped or failed during one run of a node's agent."""

    def __init__(self, resources: Sequence[ResourceView]) -> None:
        self._resources = resources
        self._failed = set[str]()
        self._started = set[str]()
        self._stopped = set[str]()  # These were stopped while the hierarchy stayed on the node.
        self._is_starting = False  # Only the end of a start ends an outage, not the repair of one resource.

    def apply(self, event: EventView, kind: str) -> tuple[str, str]:
        """Return the hierarchy's state on the node after `event`, with the reason. It was `kind` before."""
        if event.kind in _START_EVENTS or event.kind in _STOP_EVENTS:
            self._failed, self._started, self._stopped = set(), set(), set()
            self._is_starting = False
            if event.kind in _START_EVENTS:
                return UP, ""
            return (kind, "") if kind == OFF else (_STOP_EVENTS[event.kind], event.text)
        self._is_starting = kind == OFF or (self._is_starting and kind != UP)
        if event.tag is None:
            return kind, ""
        was_interrupted = self._is_interrupted()
        if _is_repair(event) or _is_deletion(event):
            self._failed.discard(event.tag)
            self._stopped.discard(event.tag)
            self._started.add(event.tag)
        elif _is_removal(event):
            if not self._is_starting and any(resource.tag == event.tag for resource in self._resources):
                self._stopped.add(event.tag)
            if kind == UP and self._is_interrupted():
                return PLANNED, f"{event.tag} was stopped or restarted on request"
        # A warning reports the failure of a resource that still does its work.
        elif event.kind == "resource-failed" and event.severity != "warning":
            self._failed.add(event.tag)
            if interrupts_service(self._resources, self._failed):
                # Maintenance lowers the severity.
                return PLANNED if event.severity == "info" else FAILURE, f"{event.tag}: {event.text}"
        else:
            return kind, ""
        has_resumed = was_interrupted and not self._is_starting
        return UP if not self._is_interrupted() and (has_resumed or self._has_started_in_part()) else kind, ""

    def _is_interrupted(self) -> bool:
        return interrupts_service(self._resources, self._failed | self._stopped)

    def _has_started_in_part(self) -> bool:
        """Return whether a start lacks its `in-service` event only because optional resources failed."""
        return bool(self._failed) and not interrupts_service(
            self._resources, {resource.tag for resource in self._resources} - self._started
        )


def _is_repair(event: EventView) -> bool:
    """Return whether `event` shows that its resource works again.

    A failed resource that an operator stops and starts has no `resource-recovered` event.
    """
    is_restored = (event.kind, event.action, event.outcome) == ("action-finished", "restore", "ok")
    return is_restored or event.kind == "resource-recovered"


def _is_removal(event: EventView) -> bool:
    return (
        event.kind == "action-finished"
        and event.action in {"remove", "force-remove"}
        and event.outcome == "ok"
    )


def _is_deletion(event: EventView) -> bool:
    return event.kind == "config-loaded" and (event.phrase or {}).get("id") == "config-deleted"


def _cluster_spans(changes: Sequence[_StateChange]) -> Iterator[_Span]:
    """Combine the per-node state changes of a hierarchy into its cluster-wide state over time.

    A hierarchy runs on one node at a time, so when it comes into service on one node it counts as stopped on
    all others.
    """
    unseen = "no earlier events of the hierarchy are available"
    by_node = {
        change.node: _StateChange(0.0, change.node, UNKNOWN, f"{change.node}: {unseen}", alive=False)
        for change in changes
    }
    down = _Span(0.0, FAILURE, "the hierarchy was not running when the agents started")
    for time, simultaneous in groupby(sorted(changes, key=_change_time), key=_change_time):
        for change in simultaneous:
            settled = change.kind == DELETED or (change.kind == UNKNOWN and by_node[change.node].kind == OFF)
            by_node[change.node] = change._replace(kind=OFF) if settled else change
            if change.kind == UP:
                others = {
                    node: latest._replace(kind=OFF) for node, latest in by_node.items() if node != change.node
                }
                by_node = {change.node: change, **others}
            elif change.kind in {FAILURE, PLANNED}:
                down = _Span(time, change.kind, change.reason, change.node)
            elif change.kind == DELETED:
                down = _Span(time, UNKNOWN, change.reason)
        active = next((node for node, latest in by_node.items() if latest.kind == UP), None)
        unknown_reason = next((latest.reason for latest in by_node.values() if latest.kind == UNKNOWN), None)
        if active is not None:
            yield _Span(time, UP, "", active)
        elif unknown_reason is not None:
            yield _Span(time, UNKNOWN, unknown_reason)
        elif not any(latest.alive for latest in by_node.values()):
            yield _Span(time, UNKNOWN, "no agent was running on any node")
        else:
            yield down._replace(since=time)


def _with_observations(
    spans: Iterable[_Span],
    hierarchy: str,
    resources: Sequence[ResourceView],
    runs: Mapping[str, Sequence[_Run]],
) -> Iterator[_Span]:
    """Turn the uptime in `spans` into an outage while a probe, a hung check or a write stall contradicts it.

    Such a fault also ends when the agent that observed it exits.
    """
    steps: list[tuple[float, _Span | _FaultChange]] = [(span.since, span) for span in spans]
    for node, node_runs in runs.items():
        for run in node_runs:
            steps += _fault_changes(hierarchy, {resource.tag for resource in resources}, run)
            steps += [(run.agent.until, ((node,), None))] if run.agent.until is not None else []
    current, faults = None, dict[_Key, EventView]()
    for time, step in sorted(steps, key=itemgetter(0)):
        if isinstance(step, _Span):
            current = step
        elif step[1] is not None:
            faults[step[0]] = step[1]
        else:
            faults = {key: fault for key, fault in faults.items() if key[: len(step[0])] != step[0]}
        if current is None:
            continue
        # Any node may probe an address, but only the owner's resources serve clients.
        seen = {
            str(key[-1]): fault
            for key, fault in faults.items()
            if fault.node == current.node or "path" in fault.kind
        }
        if current.kind == UP and interrupts_service(resources, seen):
            tag, fault = seen.popitem()
            reason = f"{tag}: {fault.text}" if fault.kind == "resource-failed" else fault.text
            yield _Span(time, FAILURE, reason, current.node)
        else:
            yield current._replace(since=time)


def _fault_changes(hierarchy: str, tags: set[str], run: _Run) -> Iterator[tuple[float, _FaultChange]]:
    for event in run.events:
        if (event.kind, event.hierarchy) == ("out-of-service", hierarchy):
            yield event.time, ((event.node, "writes"), None)
        elif event.kind in _FAULT_EVENTS:
            values, is_lasting = event.phrase or {}, event.kind in _LASTING_FAULTS
            tag, onset = event.tag or values.get("tag"), find_onset(event.time, event.took_ms, values)
            key = event.node, values.get("address", event.kind.partition("-")[0]), tag
            if (event.hierarchy == hierarchy or tag in tags) and (is_lasting or onset < event.time):
                yield onset, (key, event)
            if not is_lasting:
                yield event.time, (key, None)


def find_onset(time: float, took_ms: int | None, phrase: Mapping[str, object] | None) -> float:
    """Return the time at which the fault that an event reports at `time` was first observed."""
    return time - (took_ms / 1_000 if took_ms else float(str((phrase or {}).get("seconds", 0))))


def measure_outage_ms(view: AvailabilityView, since: float, until: float) -> int:
    """Return the length of the outage that overlaps a period, including any that directly adjoin it."""
    outages = [span for span in view.spans if span.kind != UNKNOWN]
    start, end = since, until
    for span in (*reversed(outages), *outages):
        if span.since_time - MAX_GAP_S <= end and start <= span.since_time + span.length_s + MAX_GAP_S:
            start, end = min(start, span.since_time), max(end, span.since_time + span.length_s)
    return round((end - start) * 1_000)


def _change_time(change: _StateChange) -> float:
    return change.time


def _span_views(spans: Iterable[_Span], before: str, since: float, until: float) -> Iterator[SpanView]:
    """Merge consecutive spans of the same kind and clip them to the period from `since` to `until`.

    A merged span keeps the reason of its first part. `before` explains the time before the first span.
    """
    pieces = [_Span(float("-inf"), UNKNOWN, before)]
    for span in spans:
        if span.kind != pieces[-1].kind or (span.kind == UP and span.node != pieces[-1].node):
            pieces.append(span)
    for piece, following in zip(pieces, [*pieces[1:], None], strict=True):
        end = following.since if following is not None else None
        length_s = min(until, end if end is not None else until) - max(since, piece.since)
        if length_s > 0:
            yield SpanView(
                since_time=max(since, piece.since),
                until_time=end,
                length_s=length_s,
                kind=piece.kind,
                why=piece.reason,
                node=piece.node,
            )
