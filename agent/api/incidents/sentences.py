"""The sentences that open and resolve an incident. Each is complete alone, and ends with the cause."""

from __future__ import annotations

from agent.api.incidents.observations import Observation, State
from agent.core.phrases import Phrase, message
from agent.notify.incident import Announcement, Subject, Topic


def describe_opening(subject: Subject, why: Phrase, *, is_certain: bool, is_serving: bool = True) -> Phrase:
    """Return the sentence that opens an incident."""
    if subject.topic is Topic.STANDBY and not is_serving:
        return message("incident-no-standby-either", name=subject.service, why=why)
    if subject.topic is Topic.STANDBY and not is_certain:
        return message("incident-standby-unready", name=subject.service, why=why)
    if subject.topic is Topic.STANDBY:
        return message("incident-no-standby", name=subject.service, why=why)
    return message("incident-down" if is_certain else "incident-maybe-down", name=subject.service, why=why)


def describe_resolution(
    opening: Announcement,
    seen: Observation,
    length_s: float,
    *,
    is_flapping: bool,
    was_planned: bool = False,
    rolled_back_by: str = "",
) -> Phrase:
    """Return the sentence that resolves the incident of `opening`, whose subject is now as `seen`.

    `was_planned` means that the last move was no failover. `rolled_back_by` is the target of a failed move.
    """
    name, why, nodes = opening.service, Phrase(opening.why), list(seen.nodes)
    duration = describe_duration(length_s)
    if seen.state is State.OFF:
        return message("incident-closed", name=name, duration=duration, what=seen.why, why=why)
    if opening.topic is Topic.STANDBY:
        return message("incident-standby-back", name=name, nodes=nodes, duration=duration, why=why)
    if is_flapping:
        return message("incident-stable", name=name, nodes=nodes, duration=duration, why=why)
    if rolled_back_by:
        return message(
            "incident-rolled-back", name=name, nodes=nodes, target=rolled_back_by, duration=duration, why=why
        )
    if opening.owner and opening.owner not in nodes and not (was_planned or opening.is_about_client_path):
        return message(
            "incident-failed-over", name=name, owner=opening.owner, nodes=nodes, duration=duration, why=why
        )
    return message(
        "incident-back" if opening.is_certain else "incident-seen-again",
        name=name,
        nodes=nodes,
        duration=duration,
        why=why,
    )


def describe_duration(length_s: float) -> Phrase:
    """Return a duration in seconds, in minutes, or in hours and minutes, whichever is easiest to read."""
    if length_s < 120:
        return message("length-seconds", seconds=max(1, round(length_s)))
    minutes = round(length_s / 60)
    if minutes < 120:
        return message("length-minutes", minutes=minutes)
    return message("length-hours", hours=minutes // 60, minutes=minutes % 60)
