"""Pure functions that find the violations of the product's promises in a history."""

from collections.abc import Iterator
from dataclasses import astuple, dataclass
from itertools import combinations

from tests.soak.history import (
    Announcement,
    Command,
    Effect,
    Event,
    History,
    Notice,
    Promise,
    Read,
    Recovery,
    Reset,
    Round,
    Sighting,
    Status,
    Write,
)

PLAN_FACTOR = 2  # A plan is an estimate from the medians of earlier measurements.
FLAPPING_S = 300.0  # The incident of a flapping service stays open for this long.


@dataclass(frozen=True)
class Limits:
    """The times that the cluster is allowed."""

    request_s: float = 3.0
    margin_s: float = 5.0  # The tolerance of an announced downtime, and the shortest outage to be notified.
    detection_s: float = 40.0  # The slowest check, that of a route, runs every 30 s.
    takeover_s: float = 60.0
    recovery_s: float = 120.0
    notice_s: float = 45.0
    restart_s: float = 10.0  # A restart has no plan. `kage protect` announces this time for one.

    def scaled(self, factor: float) -> Limits:
        """Return the limits for hosts that are slower by `factor`."""
        return Limits(*(factor * limit for limit in astuple(self)))


@dataclass(frozen=True)
class Violation:
    """A broken promise."""

    at: float
    check: str
    text: str


def check_durability(history: History, _limits: Limits) -> Iterator[Violation]:
    """Require each read to contain every write that was acknowledged before it."""
    kept = {write.number: write.end for write in history.select(Write) if write.node}
    for read in history.select(Read):
        if lost := [
            number for number, end in kept.items() if end < read.start and number not in read.numbers
        ]:
            yield Violation(read.end, "durability", f"{len(lost)} acknowledged writes are lost: {lost[:10]}")
        for number in lost:
            del kept[number]


def check_exclusion(history: History, _limits: Limits) -> Iterator[Violation]:
    """Require that no two nodes have processes of the application whose lifetimes certainly overlap."""
    sightings = history.select(Sighting)
    first = {sighting.instance: sighting for sighting in reversed(sightings)}
    last = {sighting.instance: sighting for sighting in sightings}
    for one, other in combinations(first.values(), 2):
        overlaps = one.end < last[other.instance].start and other.end < last[one.instance].start
        if overlaps and one.node != other.node:
            yield Violation(max(one.end, other.end), "exclusion", "the application runs on both nodes")


def check_health(history: History, limits: Limits) -> Iterator[Violation]:
    """Require that no node reports a healthy service once an outage has lasted for the detection time."""
    for outage in history.outages():
        for status in history.select(Status, outage.start + limits.detection_s):
            if (
                status.health == "healthy"
                and not status.is_stopped
                and status.end < outage.end - limits.request_s
            ):
                text = f"{status.node} reports healthy {status.start - outage.start:.0f} s into an outage"
                yield Violation(status.end, "health", text)
                break


def check_promises(history: History, _limits: Limits) -> Iterator[Violation]:
    """Require a takeover after `kage ready`, the rollback of a failed move, and the effect of a command."""
    for promise in history.select(Promise):
        nodes = {write.node for write in history.select(Write, promise.start, promise.end)}
        if promise.node not in nodes if promise.node else any(nodes):
            result = f"{promise.node} does not serve" if promise.node else "a node still serves"
            ending = "failed, and" if promise.check == "rollback" else "exited with 0, but"
            yield Violation(promise.start, promise.check, f"`{promise.command}` {ending} {result}")
    for effect in history.select(Effect):
        if not effect.is_observed:
            yield Violation(effect.end, "command", f"not true after exit code 0: {effect.description}")
    for command in history.select(Command):
        if "Traceback (most recent call last)" in command.output:
            yield Violation(command.end, "command", f"`{command.text}` printed a traceback")
        elif command.must_succeed and command.code:
            yield Violation(command.end, "command", f"`{command.text}` failed in a healthy cluster")


def _allowed_downtime_s(history: History, period: Event, limits: Limits) -> float:
    announcements = history.select(Announcement, period.start, period.end)
    return sum(PLAN_FACTOR * plan.downtime_s + limits.margin_s for plan in announcements if plan.downtime_s)


def check_planned_work(history: History, limits: Limits) -> Iterator[Violation]:
    """Require planned work to stay within its announced downtime, and to reset no node."""
    for period in history.select(Round):
        if not period.is_planned:
            continue
        downtime_s = sum(outage.end - outage.start for outage in history.outages(period.start, period.end))
        if downtime_s > (allowed_s := _allowed_downtime_s(history, period, limits)):
            text = f"the service was down for {downtime_s:.1f} s, but the plan allows {allowed_s:.1f} s"
            yield Violation(period.end, "plan", text)
        for reset in history.select(Reset, period.start, period.end):
            yield Violation(reset.end, "plan", f"planned work has reset {reset.node}")


def check_recovery(history: History, _limits: Limits) -> Iterator[Violation]:
    """Require each recovery to end with a served client, and with a standby according to every node."""
    for period in history.select(Recovery):
        latest = {status.node: status for status in history.select(Status, period.start, period.end)}
        if not history.select(Read, period.start, period.end):
            yield Violation(period.end, "recovery", "the service has not returned")
        elif not latest or not all(status.is_recovered for status in latest.values()):
            yield Violation(period.end, "recovery", "the cluster has not become healthy with a standby")


def _is_notified(history: History, outage: Event, limits: Limits) -> bool:
    """Return whether an incident was open at the end of an outage, or was opened soon afterwards."""
    at = outage.end - limits.request_s
    notices = [*history.open_incidents(at), *history.select(Notice, at, outage.end + limits.notice_s)]
    notices += [notice for notice in history.select(Notice, outage.start, at) if not notice.incident]
    return any(notice.is_outage and not notice.is_resolved for notice in notices)


def check_notifications(history: History, limits: Limits) -> Iterator[Violation]:
    """Require a notice of each outage that no announcement explains, and the resolution of each incident."""
    for period in history.select(Round):
        explained_s = _allowed_downtime_s(history, period, limits)
        for outage in [] if period.is_planned else history.outages(period.start, period.end):
            length_s = outage.end - outage.start
            if length_s <= limits.margin_s or _is_notified(history, outage, limits):
                continue
            if length_s > explained_s:
                yield Violation(outage.end, "notification", f"an outage of {length_s:.0f} s was not notified")
            explained_s = 0.0  # The step's planned work explains only one outage.
        for recovery in history.select(Recovery, period.start, period.end):
            for notice in history.open_incidents(period.end):
                if period.end - recovery.end >= limits.notice_s + FLAPPING_S * notice.is_flapping:
                    yield Violation(period.end, "notification", f"{notice.incident} was not resolved")


CHECKERS = (
    check_durability,
    check_exclusion,
    check_health,
    check_promises,
    check_planned_work,
    check_recovery,
    check_notifications,
)


def check(history: History, limits: Limits) -> list[Violation]:
    """Return the violations that all checkers find, oldest first."""
    found = (violation for checker in CHECKERS for violation in checker(history, limits))
    return sorted(found, key=lambda violation: violation.at)
