"""Decides when this node opens, repeats or resolves an incident. The module performs no I/O.

Every voter tracks every subject. The first reachable voter announces an incident, and each further voter
waits `TURN_S` longer, by which time it has normally received that announcement as a replicated event.

Invariants:
- A node that has opened an incident also resolves it, even if another node has already done so. Its own
  messages are delivered in order, so a delayed opening is never the last message about an incident.
- An announcement that its node may have failed to deliver is repeated by another node, with the same ID.
- An incident is resolved only by evidence of recovery, or by an operator's decision. An answer that comes
  after the clients have given up is no such evidence.
- An open incident hides only the faults of its own kind, and their consequences (`faults`). A fault of
  another kind gets the next ID, and its incident belongs to a series for that kind, which flaps on its own.
- An open outage hides a new interruption of the same kind only for `RELAPSE_S`.
- A fault keeps its ID even if a peer that cannot see it resolves the incident too early.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from agent.api.lookup import find_hierarchy
from agent.api.reports import StatusReport
from agent.api.reports.causes import Cause
from agent.api.reports.condition_view import ConditionView
from agent.core.effects import Kind
from agent.core.text.output import drop_output, find_output
from agent.core.text.phrases import Phrase, message
from agent.health.incidents import sentences
from agent.health.incidents.explanations import Explainer, find_diagnosis, find_failed_resource
from agent.health.incidents.faults import Fault, FaultKind, classify, is_risk, list_explained
from agent.health.incidents.ledger import Incident, Ledger, find_resolution, first_announcement
from agent.health.incidents.observations import (
    DOUBT_GRACE_S,
    FAILURE_GRACE_S,
    OVERRUN_S,
    REMOVED,
    Observation,
    State,
    find_grace_s,
    is_kept_down,
    observe_slowness,
    observe_unprobed,
)
from agent.health.incidents.recent_events import Failure, RecentEvents
from agent.health.service_state import SERVING, service_state
from agent.health.verdict import REACHABLE
from agent.notify.incident import Announcement, Subject, Topic, read_announcement
from agent.storage.notice_log import LoggedNotice

TURN_S = 5.0
DIAGNOSIS_WAIT_S = 2.5  # A page waits this long for the cause of a failure, which is well within a turn.
RECOVERY_WAIT_S = 7.5  # It waits this long if only the result of the running recovery can show the cause.
SETTLE_S = 5.0  # An incident is resolved once its subject has been well for this long.
# After this many incidents within the window, the next one needs the longer time to settle.
FLAP_COUNT, FLAP_WINDOW_S, FLAP_SETTLE_S = 2, 900.0, 300.0
RELAPSE_S = 60.0  # A new interruption that lasts this long is more than the flapping that has been reported.
# Planned work may leave only stale replicas for this long, as when the nodes boot in the wrong order.
STRANDED_S = 90.0
RECENT_S = 60.0  # An older event describes the past, such as the other side of a partition that has healed.
# A node that falls silent this soon after an announcement may not have delivered it. The time for an opening
# exceeds that after which a node reports a failing destination, because a lost opening pages nobody.
OPENING_DELIVERY_S, RESOLUTION_DELIVERY_S = 150.0, 30.0
_WELL = (State.OK, State.OFF)


@dataclass
class _Episode:
    """A period in which a subject is not well, and which may become an incident."""

    since: float  # Unix time
    began_at: float  # This and the other times that end in `_at` are monotonic.
    is_planned: bool = False
    failure: Failure | None = None
    failed_at: float = 0.0
    last_failure: Failure | None = None
    kill: Failure | None = None  # Planned work has killed an application.
    diagnosis: Cause | None = None  # the best one of `failure`, which the status drops after a recovery
    awaits_recovery: bool = False  # The node's diagnosis is provisional, and the page waits for the next one.
    held_at: float = -math.inf  # the last time at which that was so

    def add_failure(self, failure: Failure, now: float) -> None:
        """Record a failure that an event has proved."""
        self.last_failure = failure
        self.since = min(self.since, failure.since)
        if self.failure is None:
            self.failure = failure
            self.failed_at = now

    def explain_silence(self, failure: Failure, now: float) -> None:
        """Replace a failed client path by the failure of a resource behind it."""
        is_near = self.failure is not None and self.failure.node == failure.node
        if is_near and self._is_unanswered and find_failed_resource(failure.why) is not None:
            self.failure = failure
            self.failed_at = now

    @property
    def _is_unanswered(self) -> bool:
        return self.failure is not None and classify(self.failure.why) == {FaultKind.CLIENT_PATH}

    def note_diagnosis(self, status: StatusReport, now: float) -> None:
        """Retain the diagnosis of the first failure, unless a more decisive one is already known."""
        found = find_diagnosis(status, self.failure.why) if self.failure is not None else None
        known = self.diagnosis
        if found is not None and (
            known is None
            or known.is_provisional
            or found.rank < known.rank
            or (
                found.rank == known.rank
                and found.is_failed_start
                and found.output
                and not known.is_failed_start
            )
        ):
            self.diagnosis = found
        is_provisional = found is not None and found.is_provisional
        self.awaits_recovery = is_provisional and now < self.failed_at + RECOVERY_WAIT_S
        if self.awaits_recovery:
            self.held_at = now

    def awaits_diagnosis(self, now: float) -> bool:
        """Return whether a resource or a client path has just failed, and its node may yet say why."""
        is_diagnosable = self.failure is not None and find_failed_resource(self.failure.why) is not None
        is_unexplained = (is_diagnosable or self._is_unanswered) and self.diagnosis is None
        return self.awaits_recovery or (is_unexplained and now < self.failed_at + DIAGNOSIS_WAIT_S)


@dataclass
class _Watch:
    """The latest observation of a subject, and the time since which its state has been the same."""

    seen: Observation
    changed_at: float
    episode: _Episode | None = None
    has_served: bool = False  # whether it has been OK since the agent started or an operator stopped it
    stranded_at: float | None = None  # Since then, the reachable nodes have had only stale replicas.
    planned_at: float = -math.inf  # the last time at which its state was PLANNED
    has_recovered: bool = False  # whether the service has been well since the fault of its open outage
    relapse: _Episode | None = None  # the interruption that has followed that recovery
    # For each fault of a standby that no incident explains, the time at which it is an incident. The key is
    # the fault's kind, and whether planned work can cause it.
    fault_deadlines: dict[tuple[FaultKind, bool], float] = field(default_factory=dict)

    def record(self, seen: Observation, now: float) -> None:
        """Make `seen` the latest observation."""
        self.seen = seen
        if seen.state is State.PLANNED:
            self.planned_at = now
        if seen.stranded is None:
            self.stranded_at = None
        elif self.stranded_at is None:
            self.stranded_at = now


class IncidentTracker:
    """One voter's view of the incidents. Call `update`, and then announce and `enter` whatever is `due`."""

    def __init__(self, ledger: Ledger, status: StatusReport, start_time: float, *, same_boot: bool) -> None:
        self._me, self._ledger, self._status = status.node, ledger, status
        self._events = RecentEvents(self._me, ledger.running, start_time, same_boot=same_boot)
        self._start_time = start_time
        self._watches: dict[Subject, _Watch] = {}
        self._reporters: list[str] = []  # the nodes that can deliver a message, in the order of their turns
        self._now = self._reporters_changed_at = 0.0

    @property
    def is_quiet(self) -> bool:
        """Return whether no announcement can become due unless the state changes."""
        deadlines = (at for watch in self._watches.values() for at in watch.fault_deadlines.values())
        return all(abs(self._now - at) > RECENT_S for at in deadlines) and all(
            (watch.seen.state in _WELL and watch.episode is None and not self._is_open(subject))
            or self._now - watch.changed_at > OVERRUN_S + RECENT_S
            for subject, watch in self._watches.items()
        )

    @property
    def awaits_resolution(self) -> bool:
        """Return whether an incident is open whose end depends on the conditions of the other nodes."""
        return any(
            self._is_open(subject)
            if subject.topic is Topic.OUTAGE
            else FaultKind.TASK in classify(self._ledger.open_causes(subject))
            for subject in self._watches
        )

    def update(
        self,
        status: StatusReport,
        observations: Mapping[Subject, Observation],
        events: Iterable[LoggedNotice],
        now: float,
        *,
        conditions: Sequence[ConditionView] = (),
    ) -> None:
        """Take note of the new events, the current state and the peers' conditions. `now` is monotonic."""
        self._status, self._now = status, now
        for subject, seen in observations.items():
            has_recovered = subject.topic is Topic.OUTAGE and subject.service in self._ledger.recovered
            self._watches.setdefault(subject, _Watch(seen, now, has_recovered=has_recovered))
        events = list(events)
        self._events.preview(events)
        for event in events:
            self._read(event)
        subjects = dict.fromkeys((*observations, *self._ledger.subjects()))
        self._watches = {subject: self._watches.get(subject) or _Watch(REMOVED, now) for subject in subjects}
        for subject, watch in self._watches.items():
            seen = observations.get(subject, REMOVED)
            if seen.state is State.OK and subject.topic is Topic.OUTAGE and self._is_open(subject):
                seen = observe_slowness(status, subject.service, seen, conditions) or seen
            self._observe(subject, watch, seen)
            if subject.topic is Topic.OUTAGE:
                self._track_relapse(subject, watch)
                recovered = self._ledger.recovered
                (recovered.add if watch.has_recovered else recovered.discard)(subject.service)
                for episode in filter(None, (watch.episode, watch.relapse)):
                    episode.note_diagnosis(status, now)
            else:
                self._track_faults(subject, watch, seen.faults)
            self._remember(subject, watch.seen)
        self._ledger.prune(self._me, {subject.service for subject in observations})
        in_turn = sorted(status.nodes, key=lambda node: (node.witness, node.name))
        failing = {
            node.name: self._events.failing_destinations[node.name]
            for node in in_turn
            if node.standing in REACHABLE
        }
        # A destination that fails on every node is no reason to prefer any of them.
        reporters = [name for name, count in failing.items() if count == min(failing.values())]
        if reporters != self._reporters:
            self._reporters, self._reporters_changed_at = reporters, now

    def due(self) -> list[Announcement]:
        """Return the announcements that this node must make now."""
        found = (item for subject, watch in self._watches.items() for item in self._decide(subject, watch))
        return [replace(item, time_ms=round(self._status.time * 1_000)) for item in found if item is not None]

    def enter(self, node: str, announcement: Announcement) -> None:
        """Record that `node` has made an announcement."""
        watch = self._watches.get(announcement.subject)
        is_resolution = self._ledger.enter(node, announcement)
        if watch is not None and (is_resolution or announcement.series):
            watch.has_recovered = False
            watch.relapse = None
        if watch is not None and is_resolution:
            watch.episode = None
            if announcement.topic is Topic.OUTAGE:
                self._events.inherited.discard(announcement.service)

    def _read(self, event: LoggedNotice) -> None:
        announcement = read_announcement(event.notice)
        if announcement is not None and event.id > self._ledger.last_ids.get(event.node, 0):
            self._ledger.last_ids[event.node] = event.id
            if not self._is_premature(event.node, announcement):
                self.enter(event.node, announcement)
        if (failure := self._events.read(event, self._status)) is None:
            return
        subject = Subject(str(event.notice.hierarchy), Topic.OUTAGE)
        if failure.why["id"] == "incident-found-stopped" and self._is_impaired(subject.service, failure.why):
            return  # A new agent restores such a resource, because its first check fails.
        resolved = [time for time in self._ledger.resolution_times(subject) if time <= self._status.time]
        if event.time > max(self._start_time, self._status.time - RECENT_S, *resolved):
            watch = self._watches[subject]
            episode = watch.episode = watch.episode or _Episode(failure.since, self._now)
            watch.changed_at = self._now
            if not self._is_open(subject):
                episode.explain_silence(failure, self._now)
            episode.add_failure(failure, self._now)
            if event.notice.kind is Kind.STOP_FORCED:
                episode.kill = failure
            if watch.has_recovered:
                watch.relapse = watch.relapse or _Episode(failure.since, self._now)
                watch.relapse.add_failure(failure, self._now)

    def _is_impaired(self, name: str, why: Phrase) -> bool:
        """Return whether an open incident says that the resource of `why` has failed, but still serves."""
        causes = self._ledger.open_causes(Subject(name, Topic.STANDBY))
        return any(
            classify(clause) == {FaultKind.IMPAIRMENT}
            and find_failed_resource(clause) == find_failed_resource(why)
            for cause in causes
            for clause in cause.get("clauses", ())
        )

    def _is_premature(self, node: str, announcement: Announcement) -> bool:
        """Return whether a peer has resolved the incident of a condition that is still active here."""
        is_active = any(view.kind == announcement.condition for view in self._status.conditions)
        return (
            announcement.resolved
            and node != self._me
            and announcement.why.get("node") == self._me
            and is_active
        )

    def _observe(self, subject: Subject, watch: _Watch, seen: Observation) -> None:
        for incident in self._ledger.find(subject):
            if seen.state is State.OK and find_resolution(incident) is None:
                seen = observe_unprobed(self._status, first_announcement(incident)) or seen
        if seen.state is State.OFF and is_kept_down(self._status, subject):
            seen = self._observe_crash(subject) or seen
        if seen.state in _WELL:
            watch.has_served = seen.state is State.OK
        if seen.state in (*_WELL, State.PENDING):
            if watch.episode is not None and watch.episode.failure is None:
                watch.episode = None
        elif subject.topic is Topic.STANDBY and subject.service not in self._ledger.protected:
            # A new hierarchy may need hours for its first resync.
            seen = Observation(State.PENDING, is_certain=seen.is_certain, faults=seen.faults)
        else:
            episode = watch.episode = watch.episode or self._begin_episode(subject, watch, seen)
            if self._is_planned(subject, episode, seen):
                seen = seen._replace(state=State.PLANNED)
                self._prolong_reboot(subject, episode)
        if (seen.state, seen.grace_s) != (watch.seen.state, watch.seen.grace_s):
            watch.changed_at = self._now
        watch.record(seen, self._now)

    def _prolong_reboot(self, subject: Subject, episode: _Episode) -> None:
        """Count the wait for the other nodes after a reboot as planned work, which a resync may follow."""
        is_waiting = subject.topic is Topic.OUTAGE and episode.is_planned and episode.failure is None
        if is_waiting and subject.service not in self._status.pools:
            self._events.planned_time = self._status.time

    def _track_relapse(self, subject: Subject, watch: _Watch) -> None:
        """Follow a new interruption of a service that has recovered, but whose outage is still open."""
        seen = watch.seen
        failure = watch.relapse.failure if watch.relapse else None
        is_settled = self._now >= watch.changed_at + SETTLE_S
        # A failure of a new kind is paged however short it is.
        may_end = failure is None or (is_settled and self._is_explained(subject, failure.why))
        if not self._is_open(subject):
            watch.has_recovered = False
            watch.relapse = None
        elif (
            seen.is_running
            and may_end
            and (seen.state is State.PENDING or self._is_explained(subject, seen.why))
        ):
            watch.has_recovered = True
            watch.relapse = None
        elif seen.state not in (*_WELL, State.PENDING):
            if (watch.has_recovered or seen.is_running) and watch.relapse is None:
                watch.relapse = self._begin_episode(subject, watch, seen)
        elif may_end:
            watch.relapse = None
            # Only the node that has a condition sees its end. An uncertain one has not stopped the service.
            is_visible = all(
                opening.why.get("node") == self._me
                for opening in self._ledger.list_openings(subject)
                if opening.condition and opening.is_certain
            )
            if seen.state is State.OK and is_visible and is_settled:
                watch.has_recovered = True

    def _track_faults(self, subject: Subject, watch: _Watch, faults: Sequence[Fault]) -> None:
        """Start the grace period of each new fault of a standby that no open incident explains."""
        if not faults:
            watch.fault_deadlines = {}
            return
        status = self._status
        explained = list_explained(self._ledger.open_causes(subject))
        # The node that has caused an outage is missing as a standby, which the usual episode reports.
        outage_kinds = classify(self._ledger.open_causes(Subject(subject.service, Topic.OUTAGE)))
        explained |= outage_kinds & {FaultKind.NODE}
        if subject.service not in self._ledger.protected:
            explained |= set(FaultKind) - {FaultKind.ACCESS}
        follows_work = min(status.time - self._events.planned_time, self._now - watch.planned_at) < RECENT_S
        view = find_hierarchy(status, subject.service)
        deadlines = dict[tuple[FaultKind, bool], float]()
        for fault in faults:
            is_drill = view is not None and self._events.is_drill(fault.node, view, status.time)
            if fault.kind in explained or is_drill or (fault.may_be_planned and not self._is_open(subject)):
                continue
            key = (fault.kind, fault.may_be_planned)
            grace_s = OVERRUN_S if fault.may_be_planned and follows_work else find_grace_s(fault.kind)
            deadlines[key] = watch.fault_deadlines.get(key, self._now + grace_s)
        watch.fault_deadlines = deadlines

    def _is_explained(self, subject: Subject, why: Phrase) -> bool:
        return classify(why) <= list_explained(self._ledger.open_causes(subject))

    def _observe_crash(self, subject: Subject) -> Observation | None:
        """Return the state of a hierarchy in maintenance that a node's failure has stopped, or else None."""
        unresolved = (item for item in self._ledger.find(subject) if find_resolution(item) is None)
        if any(first_announcement(incident).is_about_node for incident in unresolved):
            return Observation(State.PENDING)
        if not self._events.has_crashed_with(subject.service):
            return None
        why = message("incident-node-restarted", node=self._me)
        return Observation(State.FAILED, why, [self._me], FAILURE_GRACE_S)

    def _begin_episode(self, subject: Subject, watch: _Watch, seen: Observation) -> _Episode:
        status = self._status
        if subject.topic is Topic.STANDBY:
            since_work_s = status.time - self._events.planned_time
            well_s = self._now - watch.changed_at if watch.seen.state is State.OK else 0.0
            # Planned work is not the cause if the standby has been well for a while after it.
            follows_work = since_work_s < RECENT_S and min(since_work_s, well_s) < DOUBT_GRACE_S
            is_planned = seen.state is State.PLANNED or follows_work
        else:
            is_planned = not watch.has_served and (
                self._events.has_rebooted or subject.service in status.pools
            )
        silent = [node.heard_time for node in status.nodes if node.name in seen.nodes and node.heard_time]
        return _Episode(max(silent, default=status.time), self._now, is_planned)

    def _is_planned(self, subject: Subject, episode: _Episode, seen: Observation) -> bool:
        """Return whether the events show that planned work explains an observation."""
        status, events = self._status, self._events
        if seen.state is State.UNEXPLAINED and (episode.is_planned or subject.service in events.moving):
            return True
        view = next((view for view in status.hierarchies if view.name == subject.service), None)
        if view is None or not seen.nodes:
            return False
        return all(events.is_drill(node, view, status.time) for node in seen.nodes)

    def _remember(self, subject: Subject, seen: Observation) -> None:
        """Update the facts that the next run of the agent needs."""
        name, ledger = subject.service, self._ledger
        if subject.topic is Topic.STANDBY:
            if seen.state is State.OK:
                ledger.protected.add(name)
        elif seen.state in _WELL:
            self._events.inherited.discard(name)
            ledger.running.discard(name)
            if self._me in seen.nodes:
                ledger.running.add(name)

    def _is_open(self, subject: Subject) -> bool:
        return not all(map(find_resolution, self._ledger.find(subject)))

    def _is_my_turn(self, due_at: float) -> bool:
        """Return whether the nodes before this one have had their time for what became due at `due_at`."""
        return self._now >= due_at + TURN_S * [*self._reporters, self._me].index(self._me)

    def _decide(self, subject: Subject, watch: _Watch) -> Iterator[Announcement | None]:
        if self._status.removed_by or self._status.may_be_clone:
            return  # Such a node knows nothing about the services, and could never resolve an incident.
        for incident in self._ledger.find(subject):
            if (resolution := find_resolution(incident)) is None:
                yield self._follow_up(incident, watch)
            elif self._must_repeat(incident) or not incident.get(self._me, resolution).resolved:
                yield resolution
        if not self._is_open(subject):
            opening = self._open(subject, watch, watch.episode) if watch.episode is not None else None
            yield opening or self._open_for_faults(subject, watch)
        elif watch.relapse is not None:
            yield self._open(subject, watch, watch.relapse)
        else:
            yield self._open_for_faults(subject, watch)

    def _open_for_faults(self, subject: Subject, watch: _Watch) -> Announcement | None:
        """Return the opening for the faults that an incident, planned work or a first resync would hide."""
        deadlines = watch.fault_deadlines
        if not deadlines or not self._is_my_turn(min(deadlines.values())):
            return None
        view = find_hierarchy(self._status, subject.service)
        is_serving = view is not None and service_state(self._status, view) == SERVING
        is_down = self._is_open(Subject(subject.service, Topic.OUTAGE))
        if not is_serving and not is_down:
            return None
        causes = [
            fault.why
            for fault in watch.seen.faults
            if deadlines.get((fault.kind, fault.may_be_planned), math.inf) <= self._now + DOUBT_GRACE_S
        ]
        kind, _ = first = min(deadlines, key=deadlines.__getitem__)
        since = self._status.time - (self._now - deadlines[first]) - find_grace_s(kind)
        why = message("clauses", clauses=causes)
        return self._announce(subject, why, since, is_certain=watch.seen.is_certain, is_serving=is_serving)

    def _open(self, subject: Subject, watch: _Watch, episode: _Episode) -> Announcement | None:
        seen, failure = watch.seen, episode.failure
        why, owner, due_at = seen.why, "", episode.began_at + OVERRUN_S
        if failure is not None:
            why, owner, due_at = failure.why, failure.node, episode.failed_at
            due_at = max(due_at, episode.held_at)  # All voters stop waiting at once, and then take turns.
        elif seen.state is State.PLANNED and seen.stranded is not None and watch.stranded_at is not None:
            why = seen.stranded
            due_at = min(due_at, watch.stranded_at + STRANDED_S)
        elif seen.state is State.PLANNED:
            why = message("incident-overrun", why=why, duration=sentences.describe_duration(OVERRUN_S))
        else:
            owner = next(iter(seen.nodes), "")
            due_at = min(due_at, max(watch.changed_at, episode.began_at) + seen.grace_s)
        if not self._is_my_turn(due_at) or episode.awaits_diagnosis(self._now):
            return None
        is_down = seen.state not in (*_WELL, State.PENDING) and not seen.is_running
        return self._announce(
            subject,
            why,
            episode.since,
            owner=owner,
            is_certain=seen.is_certain or failure is not None,
            is_lasting=is_down and self._is_my_turn(episode.began_at + RELAPSE_S),
            diagnosis=episode.diagnosis,
        )

    def _announce(
        self,
        subject: Subject,
        why: Phrase,
        since: float,
        *,
        owner: str = "",
        is_certain: bool,
        is_serving: bool = True,
        is_lasting: bool = False,
        diagnosis: Cause | None = None,
    ) -> Announcement | None:
        """Return the next opening, or None if an open incident explains a fault that is not lasting."""
        if self._is_open(subject):
            kinds = classify(why) - list_explained(self._ledger.open_causes(subject))
            if not (kinds := kinds or (classify(why) if is_lasting else set())):
                return None
            why = Phrase({**why, "series": min(kinds).value})
        explainer = Explainer(self._status, subject, diagnosis)
        cause = explainer.explain(why)
        describe = partial(
            self._describe_opening,
            subject,
            is_flapping=self._is_flapping(subject, self._status.time, why.get("series", 0)),
            is_certain=is_certain,
            is_serving=is_serving,
        )
        if sentences.is_about_settings(why):
            describe = partial(sentences.describe_settings, subject.service, why)
        elif is_risk(why):
            describe = partial(sentences.describe_risk, subject.service)
        return Announcement(
            service=subject.service,
            topic=subject.topic,
            number=self._ledger.next_number(subject),
            since_ms=round(since * 1_000),
            time_ms=0,
            owner=owner,
            is_certain=is_certain,
            why=drop_output(why),
            what=sentences.compose_page(describe, cause, explainer.advice, output=explainer.find_output(why)),
            separates_output=True,
        )

    def _is_flapping(self, subject: Subject, opened_time: float, series: int) -> bool:
        times = self._ledger.resolution_times(subject, series)
        return sum(opened_time - time < FLAP_WINDOW_S for time in times) >= FLAP_COUNT

    def _describe_opening(
        self, subject: Subject, why: Phrase, *, is_flapping: bool, is_certain: bool, is_serving: bool = True
    ) -> Phrase:
        what = sentences.describe_opening(subject, why, is_certain=is_certain, is_serving=is_serving)
        if not is_flapping:
            return what
        return message("incident-flapping", what=what, duration=sentences.describe_duration(FLAP_SETTLE_S))

    def _with_latest_cause(self, opening: Announcement, watch: _Watch) -> Announcement:
        """Return an opening to repeat, which also names a failure that has happened since it was made."""
        status, subject = self._status, opening.subject
        owner = next((view.owner for view in status.hierarchies if view.name == subject.service), None)
        if any(node.name == owner and node.standing == "lost" for node in status.nodes):
            latest = message("incident-node-lost", node=str(owner))
        elif watch.episode is not None and watch.episode.last_failure is not None:
            latest = watch.episode.last_failure.why
        else:
            return opening
        if (
            subject.topic is Topic.STANDBY
            or opening.series
            or watch.has_recovered  # A later failure is a relapse, and a lost owner may still be serving.
            or drop_output(latest) in (opening.why, opening.why.get("why"))
        ):
            return opening
        why = message("incident-later-cause", why=latest, earlier=Phrase(opening.why))
        explainer = Explainer(status, subject)
        earlier = sentences.find_shown_cause(opening)
        cause = message("incident-later-cause", why=explainer.explain(latest), earlier=earlier)
        is_flapping = self._is_flapping(subject, opening.time_ms / 1_000, 0)
        describe = partial(
            self._describe_opening, subject, is_flapping=is_flapping, is_certain=opening.is_certain
        )
        output = explainer.find_output(latest) or find_output(earlier)
        what = sentences.compose_page(describe, cause, explainer.advice, output=output)
        return replace(opening, why=drop_output(why), what=what)

    def _follow_up(self, incident: Incident, watch: _Watch) -> Announcement | None:
        """Return the resolution or the repetition of an open incident, if either is due."""
        opening = incident.get(self._me) or first_announcement(incident)
        if self._must_repeat(incident):
            return self._with_latest_cause(opening, watch)
        peers = [node.name for node in self._status.nodes if node.standing == "alive"]
        if watch.seen.state not in _WELL or (opening.condition and opening.why.get("node") in peers):
            return None
        is_about_settings = sentences.is_about_settings(Phrase(opening.why))
        if is_about_settings and watch.seen.faults:
            return None
        is_flapping = self._is_flapping(opening.subject, opening.time_ms / 1_000, opening.series)
        due_at = watch.changed_at + (
            FLAP_SETTLE_S if is_flapping and watch.seen.state is State.OK else SETTLE_S
        )
        is_orphan = incident.keys().isdisjoint(self._reporters)
        if not (self._now >= due_at if self._me in incident else is_orphan and self._is_my_turn(due_at)):
            return None
        episode = None if opening.series else watch.episode  # It belongs to the incident that opened first.
        failure = episode.failure if episode is not None else None
        cause = sentences.find_shown_cause(opening)
        if failure is not None and (not opening.is_certain or opening.is_about_client_path):
            opening = replace(opening, is_certain=True, why=drop_output(failure.why))
            cause = failure.why
        if episode is not None:
            cause = self._complete_cause(opening, cause, episode)
        since = min(opening.since_ms / 1_000, episode.since if episode else math.inf)
        length_s = max(0.0, self._status.time - (self._now - watch.changed_at) - since)
        move = self._events.planned_moves.get(opening.service)
        is_rollback = move is not None and move.rollback_time >= since
        start_node, start_time = self._events.unplanned_starts.get(opening.service, ("", -math.inf))
        has_moved_on = move is not None and start_time >= since and start_node not in watch.seen.nodes
        has_moved_on = has_moved_on and not opening.is_about_client_path

        def describe(why: Phrase) -> Phrase:
            if is_about_settings and watch.seen.state is State.OK:
                return sentences.describe_settings_resolution(opening.service, length_s, why)
            if is_risk(opening.why) and watch.seen.state is State.OK:
                return sentences.describe_risk_resolution(opening.service, length_s, why)
            return sentences.describe_resolution(
                replace(opening, why=why),
                watch.seen,
                length_s,
                is_flapping=is_flapping,
                was_planned=move is not None or opening.is_about_client_path,
                rolled_back_by=move.rolled_back_by if move and is_rollback else "",
                failed_over_to=start_node if has_moved_on else "",
            )

        diagnosis = episode.diagnosis if episode is not None else None
        output = (diagnosis.output if diagnosis is not None else "") or find_output(cause)
        what = sentences.compose_page(describe, sentences.as_former_cause(cause), output=output)
        return replace(opening, resolved=True, length_ms=round(length_s * 1_000), what=what)

    def _complete_cause(self, opening: Announcement, cause: Phrase, episode: _Episode) -> Phrase:
        """Add to the cause of an opening what has become known only afterwards."""
        diagnosis = episode.diagnosis
        is_unexplained = find_failed_resource(cause) is not None
        if (
            is_unexplained
            and diagnosis
            and find_failed_resource(opening.why) == (diagnosis.tag, *diagnosis.nodes)
        ):
            cause = Explainer(self._status, opening.subject, diagnosis).describe_resource(opening.why)
        # A slow stop opens the incident before it is killed.
        if episode.kill is None or drop_output(episode.kill.why) == opening.why:
            return cause
        return message("incident-later-cause", why=episode.kill.why, earlier=cause)

    def _must_repeat(self, incident: Incident) -> bool:
        """Return whether this node must stand in for the nodes that announced an incident's current state."""
        if self._me in incident or not self._is_my_turn(self._reporters_changed_at):
            return False
        is_resolved = find_resolution(incident) is not None
        latest = ((node, item) for node, item in incident.items() if item.resolved == is_resolved)
        return all(self._may_be_undelivered(node, announcement) for node, announcement in latest)

    def _may_be_undelivered(self, name: str, announcement: Announcement) -> bool:
        time = announcement.time_ms / 1_000
        if self._events.failing_destinations[name] and name not in self._reporters:
            is_current = not announcement.resolved or self._status.time - time < OVERRUN_S
            return is_current and self._me in self._reporters
        heard_time = next((node.heard_time for node in self._status.nodes if node.name == name), None)
        delivery_s = RESOLUTION_DELIVERY_S if announcement.resolved else OPENING_DELIVERY_S
        return heard_time is not None and heard_time - time < delivery_s
