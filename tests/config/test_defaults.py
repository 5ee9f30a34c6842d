"""Tests of the key `defaults`, which is accepted and has no effect."""

import tomllib
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.config.errors import ConfigError
from agent.config.forms import NEW, Form, FormRequest
from agent.config.load import parse
from agent.executor.checks.probe import Tolerance, build_probes
from tests.config.test_forms import ACTIVE, KITS, ROOT, TEXT


def read(line, text=TEXT):
    return parse(text.replace("[hierarchy.app]", f"[hierarchy.app]\n{line}"), Path("cluster.toml"), KITS)


@pytest.mark.parametrize("value", ["0.5", "0.6", "0.7"])
def test_key_changes_only_the_digest(value):
    config, plain = read(f'defaults = "{value}"'), read("")
    assert config.digest != plain.digest
    of_text = {name: getattr(plain, name) for name in vars(plain) if "text" in name or "digest" in name}
    assert replace(config, **of_text) == plain


@pytest.mark.parametrize("value", ["0.6", '"0.6.0"', '"0.8"', "true"])
def test_other_value_is_rejected_with_the_valid_ones(value):
    with pytest.raises(ConfigError, match=r'hierarchy\.app\.defaults.*"0\.6"'):
        read(f"defaults = {value}")


def test_form_neither_offers_nor_writes_nor_removes_the_key():
    text = read('defaults = "0.6"').text
    for name, entries, expected in ((NEW, {NEW: "shop"}, None), ("app", {}, "0.6")):
        form = Form(FormRequest(text, ["hierarchy", name], {"nodes": ["b", "a"], **entries}), KITS)
        assert "defaults" not in {field.key for field in form.fields()}
        table = tomllib.loads(form.submit(ACTIVE).text)["hierarchy"][entries.get(NEW, name)]
        assert (table["nodes"], table.get("defaults")) == (["b", "a"], expected)


def test_no_example_sets_the_key():
    assert [path for path in ROOT.glob("examples/*/*.toml") if "\ndefaults =" in path.read_text()] == []


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("health-check.port = 80", Tolerance.BUSY_PORT),
        ('health-check.timeout = "2s"', Tolerance.NONE),
        ('health-check.command = ["/bin/true"]', Tolerance.NONE),
        ('health-check.port = 80\nnode.a.health-check.timeout = "2s"', Tolerance.NONE),
        ('health-check.port = 80\nnode.b.health-check.timeout = "2s"', Tolerance.BUSY_PORT),
    ],
)
def test_busy_port_extends_a_timeout_that_is_not_set(keys, expected):
    config = read("", TEXT.replace('id = "web"', f'id = "web"\n{keys}'))
    assert build_probes(config, {"web": Mock(tools=Mock(node="a"))})["web"].tolerance is expected
