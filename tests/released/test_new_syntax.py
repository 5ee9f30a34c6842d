"""Tests that the syntax of cluster.toml that the last release cannot read is registered as an addition."""

from collections.abc import Iterator
from typing import Any

from agent.config.additions import find_additions
from agent.core.effects import Kind
from agent.core.protocol_version import CURRENT_VERSION
from tests.released.checkout import PREVIOUS_RELEASE, recorded
from tests.released.recorders.syntax import syntax

RESOURCE = "hierarchy.*.resource.*"


def required_version(table: str, content: dict[str, Any]) -> int:
    """Return the protocol version that a file needs if it has `content` in `table`, or 0 for any version."""
    if table.startswith("kit "):
        table, content = RESOURCE, {"kit": table.removeprefix("kit "), **content}
    for name in reversed(table.split(".")):
        content = {name: content}
    return max(find_additions(content).values(), default=0)


def unregistered(current: dict[str, dict[str, list[Any]]]) -> Iterator[str]:
    """Yield the entry that each kit, key or value needs if it is neither released nor registered."""
    released = recorded(PREVIOUS_RELEASE, "syntax.json")
    version = recorded(PREVIOUS_RELEASE, "vocabulary.json")["vocabulary"] + 1
    for table, keys in current.items():
        if table.startswith("kit ") and table not in released:
            if required_version(table, {}) < version:
                yield f'"values_since" of ResourceTable.kit: "{table.removeprefix("kit ")}": {version}'
            continue
        for key, choices in keys.items():
            known = released.get(table, {}).get(key)
            if known is None and required_version(table, {key: ""}) < version:
                yield f'"since" of {key} in {table}: {version}'
            for value in choices if known is not None and key != "notices" else ():
                if value not in known and required_version(table, {key: value}) < version:
                    yield f'"values_since" of {key} in {table}: "{value}": {version}'


def test_unreleased_kits_keys_and_values_require_a_newer_agent() -> None:
    entries = list(unregistered(syntax()))
    assert not entries, "Declare these in Meta(extra=...) of their fields:\n" + "\n".join(entries)


def test_unregistered_kit_key_and_value_are_reported() -> None:
    current = {"kit tape": {}, "kit ip": {"colour": []}, "pool.*": {"check": ["grpc", "smtp2"]}}
    assert [entry.rpartition(":")[0] for entry in unregistered(current)] == [
        '"values_since" of ResourceTable.kit: "tape"',
        '"since" of colour in kit ip',
        '"values_since" of check in pool.*: "smtp2"',
    ]


def test_no_syntax_requires_a_later_protocol_version_than_this_agent_has() -> None:
    for table, keys in syntax().items():
        assert required_version(table, keys) <= CURRENT_VERSION, (
            "Increment CURRENT_VERSION in agent/core/protocol_version.py."
        )


def test_exactly_the_unreleased_notice_kinds_require_a_newer_agent() -> None:
    kinds = {kind.value for kind in Kind}
    version = recorded(PREVIOUS_RELEASE, "vocabulary.json")["vocabulary"]
    unreleased = kinds.difference(recorded(PREVIOUS_RELEASE, "offered.json")["words"]["Kind"].values())
    guarded = {kind for kind in kinds if required_version("notify.*", {"notices": [kind]}) > version}
    assert guarded == unreleased, (
        "Correct the version in the declaration of the Kind in agent/core/effects.py."
    )
