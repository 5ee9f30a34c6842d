"""Tests for the timelines of failovers, switchovers and starts, both complete and incomplete."""

from typing import Any

import msgspec
import pytest

from agent.api.reports import EventView, TimelineReport, TimelineStep
from agent.health.history.timeline import Releases, build_all_timelines, timelines, with_stop_steps
from tests.api import example_reports


class EventLog:
    """A builder for the event log of node b. Times are in milliseconds since the host booted."""

    def __init__(self, boot_time: float = 1_000_000.0) -> None:
        self.events: list[EventView] = []
        self.boot_time = boot_time

    def add(
        self, at_ms: int, kind: str, text: str = "", hierarchy: str | None = "app", **more: object
    ) -> None:
        self.events.append(
            EventView(
                id=len(self.events) + 1,
                time=self.boot_time + at_ms / 1_000,
                at_ms=at_ms,
                node="b",
                kind=kind,
                severity="info",
                text=text,
                hierarchy=hierarchy,
                **more,  # type: ignore[arg-type]  # These are the remaining fields of EventView.
            )
        )

    def ownership_sought(self, at_ms: int, reason: str) -> None:
        peer = "a" if reason == "owner-lost" else None
        self.add(at_ms, "ownership-sought", reason=reason, peer=peer)

    def action_finished(self, at_ms: int, took_ms: int, action: str, tag: str, outcome: str = "ok") -> None:
        self.add(at_ms, "action-finished", tag=tag, action=action, took_ms=took_ms, outcome=outcome)

    def peer_lost(self, at_ms: int, took_ms: int, peer: str = "a") -> None:
        self.add(at_ms, "peer-lost", "silent", hierarchy=None, peer=peer, took_ms=took_ms)

    def start(self, at_ms: int = 0, until: str = "in-service") -> None:
        """Add a successful start: ownership takes 5 ms, restoring db 30 ms and restoring web 15 ms."""
        self.add(at_ms + 5, "ownership-taken")
        self.action_finished(at_ms + 35, 30, "restore", "db")
        self.action_finished(at_ms + 50, 15, "restore", "web")
        self.add(at_ms + 50, until)

    def newest_timeline(self) -> TimelineReport:
        return timelines(self.events, 1)[0]


def step_durations(report: TimelineReport) -> dict[str, int]:
    return {step.name: step.length_ms for step in report.steps}


def test_no_timeline_without_ownership_events() -> None:
    assert timelines([], 5) == []
    story = EventLog()
    story.peer_lost(100, 50)
    assert timelines(story.events, 5) == []


def test_failover_timeline_starts_at_last_heartbeat_of_owner() -> None:
    story = EventLog()
    story.peer_lost(12_000, 2_010)
    story.ownership_sought(12_000, "owner-lost")
    story.start(12_000)
    report = story.newest_timeline()
    assert (report.cause, report.why, report.complete) == ("failover", "the owner is lost", True)
    assert (report.hierarchy, report.node) == ("app", "b")
    assert report.steps == [
        TimelineStep(name="silence of a", start_ms=0, length_ms=2_010),
        TimelineStep(name="ownership", start_ms=2_010, length_ms=5),
        TimelineStep(name="restore db", start_ms=2_015, length_ms=30),
        TimelineStep(name="restore web", start_ms=2_045, length_ms=15),
    ]
    assert report.total_ms == 2_060 == sum(step_durations(report).values())
    assert report.start_time == story.boot_time + 9.990


def test_delay_before_seeking_ownership_appears_as_gap() -> None:
    story = EventLog()
    story.peer_lost(12_000, 2_000)
    story.ownership_sought(14_000, "owner-lost")
    story.start(14_000)
    report = story.newest_timeline()
    silence, ownership = report.steps[:2]
    assert silence.start_ms + silence.length_ms == 2_000
    assert ownership.start_ms == 4_000
    assert report.total_ms == 4_050
    assert report.start_time == story.boot_time + 10


def test_silence_step_names_owner_among_several_lost_peers() -> None:
    story = EventLog()
    story.peer_lost(10_000, 2_000, peer="a")
    story.peer_lost(11_000, 2_500, peer="c")
    story.ownership_sought(12_000, "owner-lost")
    story.start(12_000)
    report = story.newest_timeline()
    assert report.steps[0] == TimelineStep(name="silence of a", start_ms=0, length_ms=2_000)
    assert report.total_ms == 4_050


def test_timeline_ignores_resolved_or_previous_boot_peer_loss() -> None:
    # In the first case the peer has returned. In the second, the loss is from an earlier boot.
    for kind, at_ms in (("peer-alive", 6_000), ("peer-lost", 90_000)):
        story = EventLog()
        story.peer_lost(5_000 if kind == "peer-alive" else at_ms, 2_000)
        if kind == "peer-alive":
            story.add(at_ms, kind, hierarchy=None, peer="a")
        story.ownership_sought(60_000, "owner-lost")
        story.start(60_000)
        report = story.newest_timeline()
        assert list(step_durations(report)) == ["ownership", "restore db", "restore web"]
        assert report.total_ms == 50


def test_timeline_includes_wait_for_operator_confirmation() -> None:
    story = EventLog()
    story.peer_lost(12_000, 2_000)
    story.add(12_000, "confirmation", "a is lost. Shall b take it over?")
    story.add(12_500, "confirmation", "another's", hierarchy="other")
    story.add(13_000, "confirmation", "an operator answered: leave it until its owner is back")
    story.add(15_000, "confirmation", "an operator answered: take it over")
    story.ownership_sought(15_000, "owner-lost")
    story.start(15_000)
    report = story.newest_timeline()
    assert report.steps[1] == TimelineStep(name="confirmation", start_ms=2_000, length_ms=3_000)
    assert report.total_ms == 5_050


def test_timeline_includes_fencing_before_or_after_ownership() -> None:
    for fenced_first in (True, False):
        story = EventLog()
        story.peer_lost(12_000, 2_000)
        if fenced_first:  # This is the order with quorum = "none".
            story.add(12_000, "fencing-peer", "fencing a", peer="a")
            story.add(14_000, "peer-fenced", "stopped", hierarchy=None, peer="a")
            story.ownership_sought(14_000, "owner-lost")
            story.start(14_000)
        else:
            story.ownership_sought(12_000, "owner-lost")
            story.add(12_005, "ownership-taken")
            story.add(12_005, "fencing-peer", "fencing a", peer="a")
            story.add(13_000, "peer-fenced", "another's", hierarchy=None, peer="c")
            story.add(14_005, "peer-fenced", "stopped", hierarchy=None, peer="a")
            story.action_finished(14_035, 30, "restore", "db")
            story.action_finished(14_050, 15, "restore", "web")
            story.add(14_050, "in-service")
        report = story.newest_timeline()
        assert report.complete
        assert step_durations(report)["fencing a"] == 2_000
        assert report.total_ms == 4_050


def test_retried_fencing_is_one_failed_step() -> None:
    story = EventLog()
    story.peer_lost(12_000, 2_000)
    story.ownership_sought(12_000, "owner-lost")
    story.add(12_005, "ownership-taken")
    story.add(12_005, "fencing-peer", "fencing a", peer="a")
    assert story.newest_timeline().steps[-1].outcome == "under way"
    story.add(13_005, "fencing-failed", "no permission", hierarchy=None, peer="a")
    story.add(23_005, "fencing-peer", "fencing a", peer="a")
    report = story.newest_timeline()
    assert not report.complete
    assert report.steps[-1] == TimelineStep(
        name="fencing a", start_ms=2_005, length_ms=11_000, outcome="failed"
    )


def test_ownership_step_is_denied_without_majority() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "owner-lost")
    story.add(1_300, "ownership-denied", "no majority answered")
    report = story.newest_timeline()
    assert report.steps == [TimelineStep(name="ownership", start_ms=0, length_ms=300, outcome="denied")]


def test_switchover_and_start_have_no_silence_step() -> None:
    for reason, cause in (("handed-over", "switchover"), ("first-start", "start"), ("asked", "start")):
        story = EventLog()
        story.peer_lost(100, 50, peer="c")
        story.ownership_sought(5_000, reason)
        story.start(5_000)
        report = story.newest_timeline()
        assert report.cause == cause
        assert list(step_durations(report)) == ["ownership", "restore db", "restore web"]
        assert report.total_ms == 50 == sum(step_durations(report).values())
        assert report.start_time == story.boot_time + 5


def test_parallel_restores_have_overlapping_steps() -> None:
    story = EventLog()
    story.ownership_sought(0, "first-start")
    story.add(5, "ownership-taken")
    story.action_finished(105, 100, "restore", "db")
    story.action_finished(125, 120, "restore", "fs")
    story.add(125, "in-service")
    report = story.newest_timeline()
    assert [(each.start_ms, each.length_ms) for each in report.steps] == [(0, 5), (5, 100), (5, 120)]
    assert report.total_ms == 125


def test_failed_takeover_is_incomplete_and_shows_failed_step() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "owner-lost")
    story.add(1_005, "ownership-taken")
    story.action_finished(1_305, 300, "restore", "db", "failed")
    story.add(1_310, "failover-begun", "failing over to c")
    story.action_finished(1_400, 90, "remove", "db")
    story.add(1_400, "out-of-service")
    story.action_finished(9_000, 10, "remove", "web")
    report = story.newest_timeline()
    assert not report.complete
    assert [(each.name, each.outcome) for each in report.steps] == [
        ("ownership", "ok"),
        ("restore db", "failed"),
        ("remove db", "ok"),
    ]
    assert report.total_ms == 400


def test_failed_attempts_of_an_action_are_one_step() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "owner-lost")
    for at_ms in range(2_000, 92_001, 30_000):
        story.action_finished(at_ms, 500, "restore", "db", "failed")
    story.action_finished(100_000, 700, "restore", "db")
    steps = [(step.name, step.length_ms, step.outcome) for step in story.newest_timeline().steps]
    assert steps == [("restore db", 90_500, "failed"), ("restore db", 700, "ok")]


def test_first_start_without_ownership_has_no_timeline() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "first-start")
    assert timelines(story.events, 5) == []


def test_failover_attempt_without_ownership_is_incomplete() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "owner-lost")
    story.ownership_sought(2_000, "owner-lost")
    story.start(2_000)
    second, first = timelines(story.events, 5)
    assert (first.complete, first.steps, first.total_ms) == (False, [], 0)
    assert second.complete


def test_timeline_excludes_events_after_reboot() -> None:
    story = EventLog()
    story.ownership_sought(900_000, "owner-lost")
    story.add(900_005, "ownership-taken")
    story.action_finished(30_000, 100, "remove", "db")
    story.add(30_000, "in-service")
    report = story.newest_timeline()
    assert not report.complete
    assert list(step_durations(report)) == ["ownership"]


def test_timeline_ignores_events_of_other_hierarchies() -> None:
    story = EventLog()
    story.ownership_sought(0, "first-start")
    story.add(1, "in-service", hierarchy="other")
    story.add(2, "out-of-service", hierarchy="other")
    story.add(3, "path-down", hierarchy=None)
    story.start()
    assert story.newest_timeline().complete
    assert story.newest_timeline().total_ms == 50


def test_timelines_are_newest_first_and_limited() -> None:
    story = EventLog()
    for number in range(5):
        story.ownership_sought(number * 1_000, "first-start")
        story.start(number * 1_000)

    def begun_s(limit: int) -> list[float]:
        return [each.start_time - story.boot_time for each in timelines(story.events, limit)]

    assert begun_s(3) == [4, 3, 2]
    assert begun_s(99) == [4, 3, 2, 1, 0]
    assert timelines(story.events, 0) == []


def test_timeline_tolerates_events_without_reason_or_outcome() -> None:
    story = EventLog()
    story.add(0, "ownership-sought", "taking it: the moon is full")
    story.add(5, "action-finished", tag="db", action="restore")
    report = story.newest_timeline()
    assert report.why == "taking it: the moon is full"
    assert report.steps == [TimelineStep(name="restore db", start_ms=5, length_ms=0, outcome="unknown")]


def test_drill_timeline_includes_stop_steps_of_previous_owner() -> None:
    story = EventLog()
    story.ownership_sought(1_000, "handed-over")
    story.start(1_000)
    before = [msgspec.structs.replace(each, node="a") for each in stop_events()]
    drilled = with_stop_steps(story.newest_timeline(), [*before, *story.events], since=story.boot_time + 0.5)
    steps = [(each.name, each.start_ms, each.length_ms) for each in drilled.steps]
    assert steps[:3] == [("remove web", 0, 20), ("remove db", 20, 70), ("ownership", 100, 5)]
    assert (drilled.start_time, drilled.total_ms) == (story.boot_time + 0.9, 150)


def stop_events() -> list[EventView]:
    story = EventLog()
    story.action_finished(100, 50, "remove", "db")  # This step belongs to an earlier move.
    story.action_finished(920, 20, "remove", "web")
    story.action_finished(990, 70, "remove", "db")
    return story.events


def test_long_history_is_processed_incrementally_in_linear_time() -> None:
    class Counted(list[EventView]):
        read = 0

        def __getitem__(self, index: Any) -> Any:
            found = super().__getitem__(index)
            self.read += len(found) if isinstance(found, list) else 1
            return found

    kinds = ("ownership-sought", "ownership-taken", "in-service") * 300
    events = Counted(
        msgspec.structs.replace(example_reports.event(number), kind=kind, hierarchy="shop")
        for number, kind in enumerate(kinds)
    )
    assert len(list(build_all_timelines([events]))) == 300, "a turn after each"
    assert events.read < 5 * len(events)


@pytest.mark.parametrize("skew_s", [-20.0, 0.0, 20.0])
@pytest.mark.parametrize(
    ("before_release", "reason", "cause"),
    [
        (["failover-begun"], "handed-over", "failover"),
        (["nowhere-to-go"], "released", "failover"),
        (["nowhere-to-go", "move-begun"], "handed-over", "switchover"),
        (["nowhere-to-go", "resource-recovered"], "handed-over", "switchover"),
    ],
)
def test_cause_of_handover_comes_from_previous_owner_despite_clock_skew(
    before_release: list[str], reason: str, cause: str, skew_s: float
) -> None:
    def make(node: str, time: float, kind: str, reason: str | None = None) -> EventView:
        return EventView(
            id=1,
            time=time,
            at_ms=0,
            node=node,
            kind=kind,
            severity="info",
            text=kind,
            hierarchy="app",
            reason=reason,
        )

    earlier = [make("a", 100, "failover-begun"), make("a", 101, "ownership-released")]
    latest = [make("a", 900 + skew_s, kind) for kind in (*before_release, "ownership-released")]
    (report,) = timelines([make("b", 900, "ownership-sought", reason)], 1, Releases([*earlier, *latest]))
    assert report.cause == cause
