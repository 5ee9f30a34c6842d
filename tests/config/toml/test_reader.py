"""Tests of reading a TOML table into a kit's parameter dataclass."""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from pathlib import Path
from typing import Annotated, Any, ClassVar

import pytest
from msgspec import Meta

from agent.config.errors import ConfigError, Problem
from agent.config.load import parse
from agent.config.toml.reader import parameters_of, read
from agent.config.toml.values import Problems, expected
from agent.core.enums import Switchback
from tests.config.fakes import GOOD, KITS, SOURCE, AddressKit


@dataclass(frozen=True, kw_only=True)
class Sample:
    size: Annotated[int, Meta(description="How much.", gt=0)]
    wait_ms: Annotated[int | None, Meta(description="How long.", ge=500)] = None
    owner: Annotated[str, Meta(description="Who.")] | None = None
    mode: Switchback = Switchback.AUTOMATIC


def test_dataclass_fields_map_to_toml_keys() -> None:
    parameters = parameters_of(Sample)
    assert list(parameters) == ["size", "wait", "owner", "mode"]
    assert [each.name for each in parameters.values()] == ["size", "wait_ms", "owner", "mode"]
    assert [each.required for each in parameters.values()] == [True, False, False, False]
    assert [each.description for each in parameters.values()] == ["How much.", "How long.", "Who.", ""]


def test_valid_table_is_read_into_dataclass() -> None:
    problems = Problems({})
    table = {"size": 3, "wait": "2s", "owner": "me", "mode": "intelligent"}
    sample = Sample(size=3, wait_ms=2_000, owner="me", mode=Switchback.INTELLIGENT)
    assert read(Sample, table, ("sample",), problems) == sample
    assert problems.sorted() == []


def test_every_problem_is_reported_with_its_line() -> None:
    problems = Problems({("sample",): 4, ("sample", "wait"): 6, ("sample", "mod"): 5})
    assert read(Sample, {"mod": "x", "wait": "100ms"}, ("sample",), problems) is None
    assert problems.sorted() == [
        Problem(4, "sample.size", "required key is missing; expected an integer above 0"),
        Problem(5, "sample.mod", 'unknown key; did you mean "mode"?'),
        Problem(
            6,
            "sample.wait",
            'expected a duration of at least 500ms such as "2s" or "5min", but got "100ms"',
        ),
    ]


def test_mapping_accepts_any_keys_and_reports_invalid_values() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Free:
        given: Mapping[str, str | int | bool]

    problems = Problems({("free", "given", "b"): 7})
    given = {"a": "x", "port": 80, "quiet": True}
    assert read(Free, {"given": given}, ("free",), problems) == Free(given=given)
    assert problems.sorted() == []
    assert read(Free, {"given": {"a": "x", "b": [1]}}, ("free",), problems) is None
    assert read(Free, {"given": "a=x"}, ("free",), problems) is None
    assert [each.key for each in problems.sorted()] == ["free.given", "free.given.b"]


@pytest.mark.parametrize(
    ("hint", "words"),
    [
        (str, "a string"),
        (bool, "true or false"),
        (float | None, "a number"),
        (IPv4Address, 'an IPv4 address such as "10.0.3.4"'),
        (
            IPv4Interface | IPv6Interface,
            'an IP address with its prefix length such as "10.1.0.10/32" or "fd00::10/128"',
        ),
        (Annotated[int, Meta(gt=1, le=5)], "an integer above 1 of at most 5"),
        (Annotated[int | None, Meta(ge=1, le=5)], "an integer from 1 to 5"),
        (Annotated[str, Meta(min_length=1)], "a string of at least 1 character"),
        (
            Annotated[tuple[Path, ...], Meta(max_length=2)],
            'a list of at most 2 items, where each item is an absolute path such as "/mnt/data"',
        ),
        (Mapping[str, int], "a table of the form { KEY = value, … }, where each value is an integer"),
        (Switchback, '"intelligent" or "automatic"'),
    ],
)
def test_type_hint_is_described_as_expected_value(hint: Any, words: str) -> None:
    assert expected(hint) == words


def test_kit_parameter_shadowing_resource_key_is_rejected() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Hiding:
        address: str
        failover: str = ""

    class Clashing(AddressKit):
        Parameters: ClassVar[type[Any]] = Hiding

    with pytest.raises(ConfigError) as refused:
        parse(GOOD, SOURCE, {**KITS, "address": Clashing})
    assert refused.value.problems == (
        Problem(
            23,
            "hierarchy.app.resource.vip.kit",
            "the kit address cannot be used: its parameter failover has the same "
            "name as a key that is common to all resources",
        ),
    )
