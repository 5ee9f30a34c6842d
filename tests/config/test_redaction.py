"""Tests that a configuration value is shown only if its key is declared safe."""

import json
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Annotated, Any
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Meta

from agent.config.errors import ConfigError
from agent.config.layout import TABLES
from agent.config.load import parse
from agent.config.model import ResourceSetup
from agent.config.redaction import find_secrets, redact, redact_toml, resource_parameters
from agent.config.schema import arbiter, notify
from agent.config.schema.fencing import ClusterLabsTarget, Ec2Target
from agent.config.schema.health_check import HealthCheckTable
from agent.config.toml.reader import parameters_of
from agent.core.ids import NodeId, Tag
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.registry import kits

A = NodeId("a")
CONFIG = """
[cluster]
name = "shop"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.one]
priority = 1
a = "10.0.0.1"
b = "10.0.0.2"
[hierarchy.web]
nodes = ["a", "b"]
[hierarchy.web.resource.db]
kit = "container"
name = "db"
image = "localhost/db:1"
stop_timeout = "5s"
options = ["--network=host", "--env=PW=a&Tail2xyz"] # It was Earlier3xyz.
health-check = { check = "http", port = 80, path = "/health?key=Query4xyz" }
"""


@dataclass(frozen=True, kw_only=True)
class ThirdPartyParameters:
    name: str = "Name5xyz"
    pin: int = 123456
    sid: Annotated[str, Meta(extra={"safe": True})] = "ORCL"
    home: Path = Path("/opt/oracle")
    wait_ms: int = 2_000


@pytest.mark.parametrize("role", ["guest", "operator", "administrator"])
def test_only_administrator_sees_free_form_parameters(role: str) -> None:
    shown = resource_parameters(parse(CONFIG, Path("c.toml"), kits()).resources[Tag("db")], A, role)
    assert (shown["image"], shown["stop_timeout"]) == ('"localhost/db:1"', '"5s"')
    revealed = '["--network=host", "--env=PW=a&Tail2xyz"]'
    assert shown["options"] == (revealed if role == "administrator" else '["(hidden)", "(hidden)"]')


def test_parameters_include_health_check_with_masked_query() -> None:
    shown = resource_parameters(parse(CONFIG, Path("c.toml"), kits()).resources[Tag("db")], A, "guest")
    assert [shown[f"health-check.{key}"] for key in ("port", "path", "interval")] == [
        "80",
        '"/health?(hidden)"',
        '"2s"',
    ]


def test_third_party_parameter_is_masked_unless_declared_safe() -> None:
    setup = ResourceSetup(tag=Tag("db"), kit="oracle", parameters={A: ThirdPartyParameters()})
    assert resource_parameters(setup, A, "guest") == {
        "name": '"(hidden)"',
        "pin": '"(hidden)"',
        "sid": '"ORCL"',
        "home": '"/opt/oracle"',
        "wait": '"2s"',
    }


def test_redacted_toml_keeps_safe_values_and_drops_comments() -> None:
    assert redact_toml(CONFIG, kits()) == (
        CONFIG.replace('"--network=host", "--env=PW=a&Tail2xyz"', '"(hidden)", "(hidden)"')
        .replace("# It was Earlier3xyz.", "")
        .replace("key=Query4xyz", "(hidden)")
    )


def test_message_keeps_ordinary_words_of_masked_values() -> None:
    secrets = parse(CONFIG, Path("c.toml"), kits()).secrets
    message = "host db rejected a&Tail2xyz at /health?key=Query4xyz"
    assert redact(message, secrets) == "host db rejected (hidden) at /health?(hidden)"


@pytest.mark.parametrize(
    ("value", "printed", "expected"),
    [
        ("frontend: stats auht correcthorse", "frontend: got 'correcthorse'", "frontend: got '(hidden)'"),
        ("first line\nmy pet is a dog", "read my pet is a dog", "read (hidden)"),
        ("localhost", "cannot pull localhost/db:1", "cannot pull localhost/db:1"),
    ],
)
def test_line_or_long_word_of_value_is_masked_unless_public(value: str, printed: str, expected: str) -> None:
    document = tomllib.loads(f"{CONFIG}command = [{json.dumps(value)}]")
    assert redact(printed, find_secrets(document, kits())) == expected


def declared_tables() -> Iterator[tuple[str, type[Any]]]:
    """Yield the opening lines and the class of every table that a configuration can have."""
    for name, kit in kits().items():
        yield f'[hierarchy.web.resource.new]\nkit = "{name}"\n', kit.Parameters
    yield '[hierarchy.web.resource.new]\nkit = "track"\nhealth-check.', HealthCheckTable
    kinds = {cls: f'kind = "{kind}"\n' for kind, cls in (*notify.KINDS.items(), *arbiter.KINDS.items())}
    kinds |= {ClusterLabsTarget: 'kind = "agent"\n', Ec2Target: 'kind = "ec2"\n'}
    for pattern, classes in TABLES.items():
        if pattern not in ("cluster", "comm_path.*"):  # CONFIG has these tables.
            yield from ((f"[{pattern.replace('*', 'a')}]\n{kinds.get(cls, '')}", cls) for cls in classes)


@pytest.mark.slow
def test_marker_in_every_free_text_key_reaches_no_message_or_masked_file() -> None:
    random, leaks, planted = Random(0), [], set()
    for opening, cls in declared_tables():
        for key, parameter in parameters_of(cls).items():
            if parameter.safe or not re.search(r"\bstr\b|Path", repr(parameter.hint)):
                continue
            if cls is HaproxyParameters and key == "pool":  # It is the name of a table.
                continue
            planted.add(key)
            for shape in ("{}", "[{}]", "{{ name = {} }}"):
                middle = "".join(random.choices("abXY09 &,;(=:'\"\\/%é", k=random.choice([2, 12, 70])))
                text = f"{CONFIG}{opening}{key} = {shape.format(json.dumps(f'Zq7x{middle}Zq7x'))}\n"
                try:
                    message = "\n".join(parse(text, Path("c.toml"), kits()).notes)
                except ConfigError as error:
                    message = redact(str(error), error.secrets)
                leaks += re.findall(".*Zq7x.*", f"{message}\n{redact_toml(text, kits())}")
    assert {"raw", "options", "parameters", "secrets", "url", "password", "body", "cookies"} <= planted
    assert leaks == []


@given(
    table=st.sampled_from(["cluster", "hierarchy.web.resource.db", "notify.x", "new", "pool.p.resource.r"]),
    text=st.text(st.characters(codec="utf-8", exclude_categories=("Cc", "Cs")), max_size=80),
    shape=st.sampled_from(["{}", "[{}]", "{{ name = {} }}", "[[{{ kit = {} }}]]", "[ # x\n{},\n]"]),
    multi_line=st.booleans(),
)
def test_value_of_unknown_key_is_masked_in_toml_and_in_messages(
    table: str, text: str, shape: str, multi_line: bool
) -> None:
    secret = f"Mark7{text}"
    literal = json.dumps(secret, ensure_ascii=False)
    source = f"[{table}]\nnew_key = " + shape.format(f'"""\n{literal[1:]}""' if multi_line else literal)
    redacted = redact_toml(source, kits())
    assert "Mark7" not in redacted
    assert redacted.count("\n") == source.count("\n")
    assert "(hidden)" in str(tomllib.loads(redacted))
    secrets = find_secrets(tomllib.loads(source), kits())
    for form in (secret, json.dumps(secret), json.dumps(literal), quote(secret, safe="")):
        assert "Mark7" not in redact(f"got {form} here", secrets)


def test_error_quotes_no_secret_after_redaction_and_reports_missing_pool() -> None:
    with pytest.raises(ConfigError) as raised:
        parse(
            f'{CONFIG}[hierarchy.web.resource.lb]\nkit = "haproxy"\nlisten = []\nraw = 4711007',
            Path("c"),
            kits(),
        )
    message = redact(str(raised.value), raised.value.secrets)
    assert "lb.pool: required key is missing" in message
    assert "but got (hidden)" in message
