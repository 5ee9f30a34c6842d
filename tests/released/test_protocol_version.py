"""Tests that every addition to the peer protocol since a release is registered in
`agent.core.protocol_version`.
"""

import json
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any, get_args

import pytest

from agent.arbiters.contract import Record
from agent.comm.codec import HeartbeatFrame
from agent.core.enums import REASONS, Reason
from agent.core.messages import Command, HierarchyReport, Message, ReplicaReport, ResourceReport
from agent.core.protocol_version import (
    CURRENT_VERSION,
    NEW_ENUM_MEMBERS,
    NEW_FIELDS,
    NEW_MESSAGE_TYPES,
    OLDEST_SUPPORTED_VERSION,
    UNKNOWN_VALUE_FALLBACKS,
)
from tests.released.checkout import PREVIOUS_RELEASE
from tests.released.recorders.vocabulary import spoken, times

HERE = Path(__file__).parent


@pytest.fixture
def recorded() -> dict[str, Any]:
    """Load the vocabulary.json of the previous release."""
    content: dict[str, Any] = json.loads((HERE / PREVIOUS_RELEASE / "vocabulary.json").read_text())
    return content


def assert_registered(what: object, since: int | None, recorded: dict[str, Any]) -> None:
    assert since is not None, f"{what} is new since vocabulary {recorded['vocabulary']}: enter it"
    assert recorded["vocabulary"] < since <= CURRENT_VERSION, (
        f"{what}: a release has vocabulary {since} and not this"
    )


def test_oldest_supported_version_is_that_of_previous_release(recorded: dict[str, Any]) -> None:
    assert recorded["vocabulary"] == OLDEST_SUPPORTED_VERSION


def test_new_enum_values_are_registered(recorded: dict[str, Any]) -> None:
    for name, words in ((name, each) for name, each in spoken().items() if issubclass(each, Enum)):
        known = recorded["words"].get(name)
        # A new enum is covered by the registration of its field.
        for word in words if known is not None else ():
            if word.name not in known:
                assert_registered(
                    word, NEW_ENUM_MEMBERS[word].since if word in NEW_ENUM_MEMBERS else None, recorded
                )


def test_new_fields_and_messages_are_registered_and_fields_have_defaults(
    recorded: dict[str, Any],
) -> None:
    for name, its_type in ((name, each) for name, each in spoken().items() if is_dataclass(each)):
        known = recorded["fields"].get(name)
        if known is None:
            # Any other new dataclass is covered by the registration of the field that holds it.
            if its_type in {*get_args(Message), *get_args(Command)}:
                assert_registered(name, NEW_MESSAGE_TYPES.get(its_type), recorded)
            continue
        for field in fields(its_type):
            if field.name not in known:
                if its_type is not Record:  # The arbiter record is always written in full, for any reader.
                    since = NEW_FIELDS.get((its_type, field.name), CURRENT_VERSION + 1)
                    assert since <= CURRENT_VERSION, f"enter {name}.{field.name}"
                assert field.default is not MISSING, f"{name}.{field.name}: older agents don't say it"


def test_released_enum_values_and_fields_are_unchanged(recorded: dict[str, Any]) -> None:
    now = spoken()
    for name, words in recorded["words"].items():
        values = {word.name: word.value for word in now[name]}
        assert {word: values.get(word) for word in words} == words, name
    for name, known in recorded["fields"].items():
        assert set(known) <= {field.name for field in fields(now[name])}, name
    heartbeat = HeartbeatFrame.__struct_fields__  # Encoded as an array, so the field order matters.
    assert list(heartbeat[: len(recorded["heartbeat"])]) == recorded["heartbeat"]


def test_timing_constants_are_unchanged(recorded: dict[str, Any]) -> None:
    """An unsupported peer may announce no lease timings, so its lease relies on these constants."""
    assert recorded["times"] == times()


def test_new_enum_values_fall_back_to_older_values() -> None:
    for word, entry in NEW_ENUM_MEMBERS.items():
        assert OLDEST_SUPPORTED_VERSION < entry.since <= CURRENT_VERSION, word
        if entry.fallback is not None:
            assert type(entry.fallback) is type(word), word
            assert (
                entry.fallback not in NEW_ENUM_MEMBERS or NEW_ENUM_MEMBERS[entry.fallback].since < entry.since
            ), word


def test_every_enum_in_report_has_fallback_for_unknown_values() -> None:
    enums = {each for each in spoken().values() if issubclass(each, Enum)}
    assert {words for words, _ in UNKNOWN_VALUE_FALLBACKS.values()} == enums
    names = [
        field.name for each in (HierarchyReport, ResourceReport, ReplicaReport) for field in fields(each)
    ]
    assert all(names.count(name) == 1 for name in UNKNOWN_VALUE_FALLBACKS)


def test_every_reason_has_message_text() -> None:
    assert set(REASONS) == set(Reason)
