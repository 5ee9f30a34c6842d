"""Tests that the declaration of each event kind agrees with its use in the source and with its texts."""

import functools
import re

from agent.core.effects import MOMENTARY, Derived, Kind, Lasting
from agent.i18n import LANGUAGES, texts
from tests.docs.alarms import AGENT, alarm_kinds

LASTING = {kind for kind in Kind if isinstance(kind.course, Lasting)}
# These alarms record a decision. Any lasting consequence has a kind of its own.
RECORDS = {
    Kind.STOP_FORCED,
    Kind.FAILOVER_BEGUN,
    Kind.FENCING_MYSELF,
    Kind.OWNERSHIP_LOST,
    Kind.QUORUM_FORCED,
    Kind.REPLICA_TRUSTED,
}


@functools.cache
def sources() -> list[str]:
    paths = (*AGENT.rglob("*.py"), *AGENT.with_name("recovery_kits").rglob("*.py"))
    return [path.read_text() for path in paths]


def kinds_passed_to(*functions: str) -> set[Kind]:
    """Return the kinds that are the literal first argument of a call to one of `functions`."""
    pattern = re.compile(rf'(?:{"|".join(map(re.escape, functions))})\(\s*(?:Kind\.(\w+)|"([a-z-]+)")')
    return {
        Kind[name] if name else Kind(value) for source in sources() for name, value in pattern.findall(source)
    }


def test_exactly_the_lasting_kinds_become_conditions() -> None:
    assert kinds_passed_to("conditions.set", "yield Condition") == LASTING


def test_every_kind_that_is_set_is_also_cleared() -> None:
    assert kinds_passed_to("conditions.set") == kinds_passed_to("conditions.clear", "conditions.retain")


def test_every_alarm_reaches_health_unless_it_is_a_record() -> None:
    assert {kind for kind in alarm_kinds() if kind.course is MOMENTARY} == RECORDS


def test_declarations_refer_to_existing_kinds_and_texts() -> None:
    values = {kind.value for kind in Kind}
    assert {kind.lasting.ends_with for kind in LASTING} <= {"", *values}
    for language in LANGUAGES:
        assert values <= texts(language).notice.keys()
        problems = {kind.course.problem for kind in Kind if isinstance(kind.course, Derived)}
        assert problems <= {"", *texts(language).problem}
