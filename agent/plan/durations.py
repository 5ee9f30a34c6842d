"""Estimates the duration of kit actions, fencing and agent upgrades for `kage plan`.

An estimate is the median of past measurements, or a default that is marked as unmeasured.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_high

from agent.core.effects import Kind, Notice
from agent.core.enums import Action, Outcome
from agent.core.ids import Instant, NodeId, Tag

CHECK_MS = 50  # checks emit no notice to measure, and cause little delay
START_MS, STOP_MS = 1_000, 500  # defaults if no action has been measured
FENCE_MS = 5_000
AGENT_DOWNTIME_MS = 15_000  # default downtime of an agent during a package upgrade
START_ACTIONS = (Action.RESTORE, Action.RECOVER)


@dataclass(frozen=True)
class DurationEstimate:
    """The estimated duration of one operation."""

    ms: int
    sample_count: int  # the number of measurements; 0 if the duration is a guess


class DurationEstimator:
    """Duration estimates derived from the past notices of all nodes."""

    def __init__(self, notices: Iterable[tuple[NodeId, Notice]] = ()) -> None:
        self._action_samples = defaultdict[tuple[NodeId | None, Tag | None, Action], list[int]](list)
        self._fence_samples: list[int] = []
        self._downtime_samples = defaultdict[NodeId, list[int]](list)
        fencing_started = dict[tuple[NodeId, NodeId], Instant]()
        left_at = dict[tuple[NodeId, NodeId], Instant]()
        for node, notice in notices:
            if notice.kind is Kind.ACTION_FINISHED and notice.outcome is Outcome.OK:
                self._add_action_sample(node, notice)
            elif notice.kind is Kind.FENCING_PEER and notice.peer is not None:
                fencing_started.setdefault((node, notice.peer), notice.at)
            elif notice.kind is Kind.PEER_FENCED and notice.peer is not None:
                since = fencing_started.pop((node, notice.peer), None)
                # Otherwise the host rebooted between the two notices.
                if since is not None and since <= notice.at:
                    self._fence_samples.append(notice.at - since)
            elif notice.kind is Kind.PEER_LEFT and notice.peer is not None:
                left_at[node, notice.peer] = notice.at
            elif notice.kind is Kind.PEER_ALIVE and notice.peer is not None:
                since = left_at.pop((node, notice.peer), None)
                if since is not None and since <= notice.at:
                    self._downtime_samples[notice.peer].append(notice.at - since)

    def _add_action_sample(self, node: NodeId, notice: Notice) -> None:
        tag, action, took_ms = notice.tag, notice.action, notice.took_ms
        if tag is not None and action is not None and took_ms is not None:
            for scope_node, scope_tag in ((node, tag), (None, tag), (None, None)):
                self._action_samples[scope_node, scope_tag, action].append(took_ms)

    def estimate_action(self, node: NodeId, tag: Tag, action: Action) -> DurationEstimate:
        """Estimate how long an action on a resource takes on `node`.

        Use the measurements from that node, then those from any node, then those of the most similar action,
        and finally a default.
        """
        if action in (Action.CHECK, Action.REASSERT):
            return DurationEstimate(CHECK_MS, 0)
        for source in (node, None):
            if samples := self._action_samples.get((source, tag, action)):
                return DurationEstimate(median_high(samples), len(samples))
        for similar_tag, similar_action in ((tag, Action.RESTORE), (None, action), (None, Action.RESTORE)):
            if samples := self._action_samples.get((None, similar_tag, similar_action)):
                return DurationEstimate(median_high(samples), 0)
        return DurationEstimate(START_MS if action in START_ACTIONS else STOP_MS, 0)

    def estimate_downtime(self, node: NodeId) -> DurationEstimate:
        """Estimate the time from a clean stop of the node's agent until its heartbeats resume."""
        samples = self._downtime_samples[node] or [
            sample for node_samples in self._downtime_samples.values() for sample in node_samples
        ]
        return (
            DurationEstimate(median_high(samples), len(self._downtime_samples[node]))
            if samples
            else DurationEstimate(AGENT_DOWNTIME_MS, 0)
        )

    @property
    def fence(self) -> DurationEstimate:
        """Return the estimated time from the start of fencing until the node is confirmed as fenced."""
        samples = self._fence_samples
        return (
            DurationEstimate(median_high(samples), len(samples)) if samples else DurationEstimate(FENCE_MS, 0)
        )
