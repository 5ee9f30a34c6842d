"""The sentences that open and resolve an incident. Each is complete alone, and ends with the cause."""

from collections.abc import Callable

from agent.api.reports.readiness_checks import CheckId
from agent.core.messages import shorten_reason
from agent.core.text.output import attach_output, drop_output
from agent.core.text.phrases import Phrase, message
from agent.health.incidents.faults import FaultKind, classify
from agent.health.incidents.observations import Observation, State
from agent.health.incidents.risks import with_translations
from agent.i18n import LANGUAGES, in_english, texts
from agent.notify.incident import Announcement, Subject, Topic

MAX_WORDS = 45  # for the sentence and the action; the last lines of an email have another five
_MIN_CAUSE_WORDS = 22  # An action that would leave fewer words for a long cause is left to `kage status`.
_MAX_OUTPUT_LENGTH = 2_000  # in characters, which is enough for all the evidence of a diagnosis
_MAX_CAUSE_LENGTH = 300  # in characters, because Japanese output has no spaces


def translate(render: Callable[[str], str]) -> Phrase:
    """Return a phrase that carries its own text in each language."""
    others = {language: render(language) for language in LANGUAGES if language != "en"}
    return Phrase({**message("clauses", clauses=[render("en")]), **others})


def compose_page(
    describe: Callable[[Phrase], Phrase], cause: Phrase, advice: Phrase | None = None, *, output: str = ""
) -> Phrase:
    """Return the sentence that `describe` makes of `cause`, with the advice, in at most `MAX_WORDS` words.

    `output` is attached to the cause, and is no part of those words. Nor is the sentence that says where to
    read it.
    """

    def describe_briefly(max_words: int) -> Phrase:
        return describe(
            attach_output(_shorten(drop_output(cause), max_words), shorten_reason(output, _MAX_OUTPUT_LENGTH))
        )

    cause_words = _count_words(cause)
    room = MAX_WORDS - (_count_words(describe(cause)) - cause_words)
    if advice is not None and (rest := room - _count_words(advice)) >= min(cause_words, _MIN_CAUSE_WORDS):
        return Phrase({**describe_briefly(rest), "advice": advice})
    return describe_briefly(room - len(texts().notice["incident"].left.split()))


def find_shown_cause(opening: Announcement) -> Phrase:
    """Return the cause that the sentence of an opening names."""
    sentence = opening.what.get("what", opening.what)  # The note about flapping encloses the sentence.
    return Phrase(sentence.get("why", opening.why))


def as_former_cause(cause: Phrase) -> Phrase:
    """Mark a cause from the status, which is in the present tense, for the message that ends an incident."""
    clauses = [cause, *cause.get("clauses", ())]
    if not any(isinstance(clause, dict) and not clause.keys().isdisjoint(LANGUAGES) for clause in clauses):
        return cause
    return translate(lambda language: texts(language).render(message("incident-former-cause", why=cause)))


def _count_words(phrase: Phrase) -> int:
    return len(in_english(phrase).split())


def _shorten(cause: Phrase, max_words: int) -> Phrase:
    english = in_english(cause)
    words = english.split()
    if len(words) <= max_words and len(english) <= _MAX_CAUSE_LENGTH:
        return cause
    kept = " ".join(words[:max_words])[:_MAX_CAUSE_LENGTH]

    def render(language: str) -> str:
        text = texts(language).render(cause, english)
        if language != "en" and len(text) <= len(kept):
            return text
        return f"{kept if language == 'en' else text[: len(kept)]}…"

    return translate(render)


def describe_opening(subject: Subject, why: Phrase, *, is_certain: bool, is_serving: bool = True) -> Phrase:
    """Return the sentence that opens an incident."""
    if subject.topic is Topic.STANDBY and not is_serving:
        return message("incident-no-standby-either", name=subject.service, why=why)
    if subject.topic is Topic.STANDBY and not is_certain:
        return message("incident-standby-unready", name=subject.service, why=why)
    if subject.topic is Topic.STANDBY:
        return message("incident-no-standby", name=subject.service, why=why)
    return message("incident-down" if is_certain else "incident-maybe-down", name=subject.service, why=why)


def describe_risk(name: str, why: Phrase) -> Phrase:
    """Return the sentence that opens an incident about a risk."""
    return with_translations(message("incident-at-risk", name=name, why=drop_output(why)))


def describe_risk_resolution(name: str, length_s: float, why: Phrase) -> Phrase:
    """Return the sentence that resolves an incident about a risk."""
    duration = describe_duration(length_s)
    return with_translations(
        message("incident-risk-over", name=name, duration=duration, why=drop_output(why))
    )


def is_about_settings(symptom: Phrase) -> bool:
    """Return whether the only fault behind an incident is that the standbys' settings differ."""
    return classify(symptom) == {FaultKind.SETTINGS}


def describe_settings(name: str, symptom: Phrase, why: Phrase) -> Phrase:
    """Return the sentence that opens an incident about settings."""
    if all(clause["check"] == CheckId.SETTINGS_DIFFER for clause in symptom["clauses"]):
        return message("incident-older-settings", name=name, why=why)
    return message("incident-other-settings", name=name, why=why)


def describe_settings_resolution(name: str, length_s: float, why: Phrase) -> Phrase:
    """Return the sentence that resolves an incident about settings."""
    duration = describe_duration(length_s)
    return message("incident-settings-back", name=name, duration=duration, why=why)


def describe_resolution(
    opening: Announcement,
    seen: Observation,
    length_s: float,
    *,
    is_flapping: bool,
    was_planned: bool = False,
    rolled_back_by: str = "",
    failed_over_to: str = "",
) -> Phrase:
    """Return the sentence that resolves the incident of `opening`, whose subject is now as `seen`.

    `was_planned` means that the last move was no failover. `rolled_back_by` is the target of a failed move.
    `failed_over_to` is the target of a failover that a planned move has followed.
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
    if opening.owner and failed_over_to not in ("", opening.owner):
        return message(
            "incident-moved-on",
            name=name,
            owner=opening.owner,
            target=failed_over_to,
            nodes=nodes,
            duration=duration,
            why=why,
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
