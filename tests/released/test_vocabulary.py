"""Whatever peers hear, and a released version doesn't know, is entered in `agent.core.vocabulary`."""

from __future__ import annotations

import json
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any, get_args

import pytest

from agent.arbiters.contract import Record
from agent.comm.codec import HeartbeatFrame
from agent.core.enums import REASONS, Reason
from agent.core.messages import Command, CopyReport, HierarchyReport, Message, ResourceReport
from agent.core.protocol_version import FIELDS, FIRST, HEARD, KINDS, NEWEST, WORDS
from tests.released.checkout import RELEASED
from tests.released.recorders.vocabulary import spoken, times

HERE = Path(__file__).parent


@pytest.fixture(params=RELEASED)
def recorded(request: pytest.FixtureRequest) -> dict[str, Any]:
    """vocabulary.json of one release."""
    content: dict[str, Any] = json.loads((HERE / request.param / "vocabulary.json").read_text())
    return content


def entered(what: object, since: int | None, recorded: dict[str, Any]) -> None:
    assert since is not None, f"{what} is new since vocabulary {recorded['vocabulary']}: enter it"
    assert recorded["vocabulary"] < since <= NEWEST, f"{what}: a release has vocabulary {since} and not this"


def test_every_later_word_is_entered(recorded: dict[str, Any]) -> None:
    for name, words in ((name, each) for name, each in spoken().items() if issubclass(each, Enum)):
        known = recorded["words"].get(name)
        for word in words if known is not None else ():  # else it came with its field, and that is entered
            if word.name not in known:
                entered(word, WORDS[word].since if word in WORDS else None, recorded)


def test_every_later_field_message_and_command_is_entered_and_may_be_missing(
    recorded: dict[str, Any],
) -> None:
    for name, its_type in ((name, each) for name, each in spoken().items() if is_dataclass(each)):
        known = recorded["fields"].get(name)
        if known is None:
            # What is neither came with the field that holds it, and that is entered.
            if its_type in {*get_args(Message), *get_args(Command)}:
                entered(name, KINDS.get(its_type), recorded)
            continue
        for field in fields(its_type):
            if field.name not in known:
                if its_type is not Record:  # the arbiter's is written whole, whoever will read it
                    since = FIELDS.get((its_type, field.name), NEWEST + 1)
                    assert since <= NEWEST, f"enter {name}.{field.name}"
                assert field.default is not MISSING, f"{name}.{field.name}: older agents don't say it"


def test_what_was_released_is_still_said_in_the_same_way(recorded: dict[str, Any]) -> None:
    now = spoken()
    for name, words in recorded["words"].items():
        values = {word.name: word.value for word in now[name]}
        assert {word: values.get(word) for word in words} == words, name
    for name, known in recorded["fields"].items():
        assert set(known) <= {field.name for field in fields(now[name])}, name
    heartbeat = HeartbeatFrame.__struct_fields__  # an array: fields are known by their place
    assert list(heartbeat[: len(recorded["heartbeat"])]) == recorded["heartbeat"]


def test_no_time_is_another_than_in_a_release_that_does_not_say_its_own(recorded: dict[str, Any]) -> None:
    """Its owners run by these, and its voters are bound by them, whatever this version would like."""
    assert recorded["vocabulary"] > FIRST or recorded["times"] == times()


def test_a_later_word_has_an_older_one_in_its_place() -> None:
    for word, entry in WORDS.items():
        assert FIRST < entry.since <= NEWEST, word
        if entry.before is not None:
            assert type(entry.before) is type(word), word
            assert entry.before not in WORDS or WORDS[entry.before].since < entry.since, word


def test_every_word_of_a_report_has_something_to_be_heard_as_when_it_is_unknown() -> None:
    enums = {each for each in spoken().values() if issubclass(each, Enum)}
    assert {words for words, _ in HEARD.values()} == enums
    names = [field.name for each in (HierarchyReport, ResourceReport, CopyReport) for field in fields(each)]
    assert all(names.count(name) == 1 for name in HEARD)


def test_people_are_told_each_reason_in_words_of_their_own() -> None:
    assert set(REASONS) == set(Reason)
