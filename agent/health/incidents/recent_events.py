"""Extracts from the cluster's events what a status report cannot show: brief failures and intentions."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from agent.api.reports import HierarchyView, StatusReport
from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Action, Outcome
from agent.core.text.output import attach_output, drop_output, find_output, separate_output
from agent.core.text.phrases import Phrase, message
from agent.health.history.availability import find_onset
from agent.health.incidents.observations import OVERRUN_S, describe_condition, describe_failure
from agent.health.service_state import interrupts_service
from agent.notify.takeover import as_failover
from agent.storage.notice_log import LoggedNotice

_PLANNED_KINDS = frozenset(
    {Kind.DEPARTING, Kind.PEER_LEFT, Kind.MOVE_BEGUN, Kind.MAINTENANCE, Kind.CONFIG_LOADED, Kind.DRILL}
)
_PLANNED_WORK_ALARMS = frozenset({(Kind.STOP_FORCED, Severity.ALARM), (Kind.OUTAGE_OVERRUN, Severity.ALARM)})
_OWNERSHIP_KINDS = frozenset(
    {Kind.OWNERSHIP_RELEASED, Kind.OWNERSHIP_SOUGHT, Kind.OWNERSHIP_TAKEN, Kind.OWNERSHIP_LOST}
)


class Failure(NamedTuple):
    """An unplanned interruption of a hierarchy."""

    node: str
    why: Phrase
    since: float  # Unix time


class PlannedMove(NamedTuple):
    """A planned move or stop of a hierarchy, which no failover has followed."""

    rolled_back_by: str = ""  # the target, if it has handed the hierarchy back
    rollback_time: float = 0.0


class _Drill(NamedTuple):
    """A fault that a drill has injected on a node."""

    tag: str  # the failed resource, or "" if the whole node fails
    time: float


class RecentEvents:
    """The conclusions from the events of all nodes, which the caller passes to `read` in order."""

    def __init__(self, me: str, running: Collection[str], start_time: float, *, same_boot: bool) -> None:
        self._me, self._start_time, self._same_boot = me, start_time, same_boot
        self.planned_time = 0.0  # the time of the last sign of planned work anywhere in the cluster
        self.moving = set[str]()  # the hierarchies that were stopped on purpose and are not back yet
        self.planned_moves: dict[str, PlannedMove] = {}  # by hierarchy
        # The node and the Unix time of each hierarchy's last start that no planned move has caused.
        self.unplanned_starts: dict[str, tuple[str, float]] = {}
        # The hierarchies that the previous agent ran here, until they are seen in service again.
        self.inherited = set(running)
        self.failing_destinations = Counter[str]()  # by node
        self.has_rebooted = False  # whether the previous run ended with an orderly shutdown of the host
        self._is_departing = False
        self._previous_end = start_time
        self._last_heard: dict[str, float] = {}
        self._drills: dict[str, _Drill] = {}
        self._ownership: dict[tuple[str, str], Notice] = {}  # the last change, by node and hierarchy
        self._repairs = set[tuple[str | None, int]]()  # the tag and the instant of this node's latest repairs

    def preview(self, events: Iterable[LoggedNotice]) -> None:
        """Take note of the repairs among the next events, each of which follows its restore."""
        own = (event.notice for event in events if event.node == self._me)
        self._repairs = {(notice.tag, notice.at) for notice in own if notice.kind is Kind.RESOURCE_RECOVERED}

    def read(self, event: LoggedNotice, status: StatusReport) -> Failure | None:
        """Take note of an event, and return the failure of its hierarchy that it proves, if any."""
        notice = event.notice
        self._read_node_event(event)
        self._read_intention(event)
        hierarchy = next((view for view in status.hierarchies if view.name == notice.hierarchy), None)
        if hierarchy is None:
            return None
        failure = self._find_failure(event, hierarchy)
        self._read_move(event, hierarchy.name, failure)
        if notice.kind is Kind.OWNERSHIP_TAKEN:  # A former owner that died has logged no release.
            for node in hierarchy.nodes:
                self._ownership.pop((node, hierarchy.name), None)
        if notice.kind in _OWNERSHIP_KINDS:
            self._ownership[event.node, hierarchy.name] = notice
        if notice.kind is Kind.MOVE_BEGUN or (failure and self.is_drill(failure.node, hierarchy, event.time)):
            self.moving.add(hierarchy.name)
            return None
        if failure is not None:
            self.planned_time = 0.0
        if failure is not None or notice.kind is Kind.IN_SERVICE:
            self.moving.discard(hierarchy.name)
        return failure

    def has_crashed_with(self, name: str) -> bool:
        """Return whether this host went down unexpectedly with a hierarchy, which no incident reports yet."""
        return name in self.inherited and not (self._same_boot or self.has_rebooted)

    def is_drill(self, node: str, hierarchy: HierarchyView, time: float) -> bool:
        """Return whether a drill explains a failure of `hierarchy` on `node` at the Unix time `time`."""
        drill = self._drills.get(node)
        tags = ("", *(resource.tag for resource in hierarchy.resources))
        return drill is not None and time - drill.time < OVERRUN_S and drill.tag in tags

    def _read_move(self, event: LoggedNotice, name: str, failure: Failure | None) -> None:
        kind = event.notice.kind
        if kind is Kind.MOVE_BEGUN:
            self.planned_moves[name] = PlannedMove()
        elif kind is Kind.FAILOVER_BEGUN and dict(event.notice.phrase or {}).get("id") == "rolling-back":
            self.planned_moves[name] = PlannedMove(event.node, event.time)
        elif kind in (Kind.FAILOVER_BEGUN, Kind.OWNERSHIP_LOST) or (kind is Kind.OWNERSHIP_TAKEN and failure):
            self.planned_moves.pop(name, None)
        elif kind is Kind.IN_SERVICE and name not in self.planned_moves:
            self.unplanned_starts[name] = (event.node, event.time)

    def _read_intention(self, event: LoggedNotice) -> None:
        kind, facts = event.notice.kind, dict(event.notice.phrase or {})
        if kind in _PLANNED_KINDS:
            self.planned_time = max(self.planned_time, event.time)
        elif kind is Kind.PEER_LOST and event.notice.peer not in self._drills:
            self.moving.clear()  # The lost node may have been the target of a move.
        if facts.get("id") == "drill-begun" and facts.get("event") in {"node-lost", "resource-failed"}:
            tag = "" if facts["event"] == "node-lost" else str(facts.get("name"))
            self._drills[event.node] = _Drill(tag, event.time)
        elif kind in (Kind.IN_SERVICE, Kind.FAILURES_CLEARED):
            self._drills.pop(event.node, None)

    def _read_node_event(self, event: LoggedNotice) -> None:
        notice, is_own = event.notice, event.node == self._me
        since = event.time - (notice.took_ms or 0) / 1_000
        match notice.kind:
            case Kind.PEER_LOST if notice.peer is not None:
                self._last_heard[notice.peer] = since
            case Kind.PEER_ALIVE if notice.peer is not None:
                self._last_heard.pop(notice.peer, None)
            case Kind.DESTINATION_FAILED:
                self.failing_destinations[event.node] += 1
            case Kind.DESTINATION_MENDED:
                self.failing_destinations -= Counter([event.node])
            case Kind.DEPARTING | Kind.LEAVE_REVOKED if is_own:
                self._is_departing = notice.kind is Kind.DEPARTING
            case Kind.AGENT_STARTED:
                del self.failing_destinations[event.node]
                was_drill = self._drills.pop(event.node, None) is not None
                if is_own:
                    self.has_rebooted, self._is_departing = self._is_departing or was_drill, False
                    self._previous_end = since
                    if not (self._same_boot or self.has_rebooted):
                        self.moving.clear()  # A planned move does not excuse the crash that has ended it.
                if was_drill or (is_own and self.has_rebooted):
                    self.planned_time = max(self.planned_time, event.time)

    def _find_failure(self, event: LoggedNotice, hierarchy: HierarchyView) -> Failure | None:
        notice, node, name = event.notice, event.node, hierarchy.name
        last = self._ownership.get((node, name))
        if (takeover := as_failover(notice, node, [last] if last else [])) is not None:
            lost = str(takeover.peer)
            # An owner that was never declared lost has been silent since before this agent started.
            since = self._last_heard.get(lost, self._previous_end if node == self._me else event.time)
            return Failure(lost, message("incident-node-lost", node=lost), since)
        is_start = notice.kind is Kind.ACTION_FINISHED and notice.action is Action.RESTORE
        has_failed = (is_start and notice.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)) or (
            notice.kind is Kind.RESOURCE_FAILED and notice.severity is Severity.ALARM
        )
        # A standby also reports a failure, if it cannot stop a stray resource.
        was_owner = hierarchy.owner == node or (last is not None and last.kind is Kind.OWNERSHIP_TAKEN)
        if has_failed and was_owner and notice.tag and interrupts_service(hierarchy.resources, [notice.tag]):
            since = event.time if is_start else find_onset(event.time, notice.took_ms, None)
            return Failure(node, describe_failure(notice.tag, node, *_read_text(event)), since)
        if notice.kind in (Kind.WRITES_STALLED, Kind.CLIENT_PATH_FAILED) and notice.phrase and notice.tag:
            since = find_onset(event.time, None, notice.phrase)
            if not interrupts_service(hierarchy.resources, [notice.tag]):
                return None
            # A drill switches back as soon as the address has failed, so no status may show that outage.
            if notice.kind is Kind.CLIENT_PATH_FAILED:
                why = message("incident-no-answer", where=notice.phrase["address"], node=node)
                return Failure(str(notice.phrase["owner"]), why, since)
            # The other nodes may not see the condition, and would resolve the incident at once.
            if node == self._me and was_owner and hierarchy.maintenance is None:
                return Failure(node, describe_condition(node, notice.kind.value, notice.text), since)
        if (failure := _find_disrupted_move(event, hierarchy)) is not None:
            return failure
        if notice.kind is Kind.OUT_OF_SERVICE and last is not None and last.kind is Kind.OWNERSHIP_LOST:
            return Failure(node, message("incident-ownership-lost", node=node), event.time)
        is_unplanned = name in self.inherited and name not in self.moving and not self.has_rebooted
        if is_start and is_unplanned and event.time >= self._start_time:
            return self._explain_restore(hierarchy, notice)
        return None

    def _explain_restore(self, hierarchy: HierarchyView, restore: Notice) -> Failure | None:
        """Return the outage, if any, that explains the start of a resource which the previous agent ran."""
        tag = str(restore.tag)
        if not self._same_boot:
            why = message("incident-node-restarted", node=self._me)
        elif (tag, restore.at) in self._repairs:
            return None  # The first check was inconclusive, so the resource may never have stopped.
        elif interrupts_service(hierarchy.resources, [tag]):
            why = message("incident-found-stopped", tag=tag, node=self._me)
        else:
            return None
        return Failure(self._me, why, self._previous_end)


def _read_text(event: LoggedNotice) -> tuple[str, str]:
    """Return the sentence of an event, and the output that explains it."""
    notice = event.notice
    return separate_output(notice.text, find_output(notice.phrase) if event.separates_output else None)


def _find_disrupted_move(event: LoggedNotice, hierarchy: HierarchyView) -> Failure | None:
    """Return the failure that a failover or an alarm about planned work proves, or None for other events."""
    notice, node = event.notice, event.node
    is_long_stop = (notice.kind, notice.severity) == (Kind.ACTION_PROLONGED, Severity.ALARM)
    if is_long_stop and notice.tag and interrupts_service(hierarchy.resources, [notice.tag]):
        stop = message("stop-prolonged", tag=notice.tag)
        return Failure(
            node, attach_output(message("about", what=node, why=stop), find_output(notice.phrase)), event.time
        )
    if notice.kind is Kind.FAILOVER_BEGUN or (notice.kind, notice.severity) in _PLANNED_WORK_ALARMS:
        text, output = _read_text(event)
        why = drop_output(dict(notice.phrase or {}).get("why", text)) if event.separates_output else text
        down_ms = notice.took_ms if notice.kind is Kind.OUTAGE_OVERRUN else None
        cause = attach_output(message("about", what=node, why=why), output)
        return Failure(node, cause, event.time - (down_ms or 0) / 1_000)
    return None
