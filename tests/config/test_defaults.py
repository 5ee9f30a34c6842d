"""Tests of the key `defaults`, with which a hierarchy opts in to newer behaviour."""

import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.config.errors import ConfigError
from agent.config.forms import NEW, Form, FormRequest
from agent.config.load import parse
from agent.config.tables import new_hierarchy_keys
from agent.executor.probe import Tolerance, build_probes
from tests.config.test_forms import ACTIVE, KITS, ROOT, TEXT


def read(line, text=TEXT):
    return parse(text.replace("[hierarchy.app]", f"[hierarchy.app]\n{line}"), Path("cluster.toml"), KITS)


@pytest.mark.parametrize("line", ["", 'defaults = "0.5"'])
def test_existing_hierarchy_keeps_its_defaults(line):
    assert read(line).with_new_defaults == set()


def test_new_defaults_need_new_agents_and_redefine_no_resource():
    config = read('defaults = "0.6"')
    assert config.with_new_defaults == {"app"}
    assert config.new_syntax["hierarchy.app.defaults"] == 6
    assert config.cluster.hierarchies == read("").cluster.hierarchies


def test_defaults_of_0_7_include_those_of_0_6_and_need_newer_agents():
    config = read('defaults = "0.7"')
    assert config.with_new_defaults == config.with_0_7_defaults == {"app"}
    assert config.new_syntax['defaults = "0.7"'] == 7
    assert config.cluster.hierarchies == read("").cluster.hierarchies


def test_defaults_of_0_6_stay_readable_for_that_release():
    config = read('defaults = "0.6"')
    assert config.with_0_7_defaults == set()
    assert max(config.new_syntax.values()) == 6


@pytest.mark.parametrize("value", ["0.6", '"0.6.0"', '"0.8"', "true"])
def test_other_value_is_rejected_with_the_valid_ones(value):
    with pytest.raises(ConfigError, match=r'hierarchy\.app\.defaults.*"0\.6"'):
        read(f"defaults = {value}")


@pytest.mark.parametrize(
    ("version", "entries", "expected"),
    [(5, {}, None), (6, {}, "0.6"), (7, {}, "0.7"), (7, {"defaults": ""}, None)],
)
def test_form_of_new_hierarchy_proposes_what_every_node_can_read(version, entries, expected):
    request = FormRequest(TEXT, ["hierarchy", NEW], {NEW: "shop", "nodes": ["a"], **entries})
    draft = Form(request, KITS, new_hierarchy_keys(version)).submit(ACTIVE)
    assert tomllib.loads(draft.text)["hierarchy"]["shop"].get("defaults") == expected


def test_every_example_uses_the_new_defaults():
    examples = [tomllib.loads(path.read_text()) for path in ROOT.glob("examples/*/cluster.toml")]
    assert {table.get("defaults") for example in examples for table in example["hierarchy"].values()} == {
        "0.7"
    }


@pytest.mark.parametrize(
    ("defaults", "keys", "expected"),
    [
        ("0.5", "health-check.port = 80", Tolerance.LATE_ANSWERS),
        ("0.6", "health-check.port = 80", Tolerance.BUSY_PORT),
        ("0.7", "health-check.port = 80", Tolerance.BUSY_PORT),
        ("0.6", 'health-check.timeout = "2s"', Tolerance.NONE),
        ("0.6", 'health-check.command = ["/bin/true"]', Tolerance.NONE),
        ("0.6", 'health-check.port = 80\nnode.a.health-check.timeout = "2s"', Tolerance.NONE),
        ("0.6", 'health-check.port = 80\nnode.b.health-check.timeout = "2s"', Tolerance.BUSY_PORT),
    ],
)
def test_defaults_decide_what_extends_a_timeout_that_is_not_set(defaults, keys, expected):
    config = read(f'defaults = "{defaults}"', TEXT.replace('id = "web"', f'id = "web"\n{keys}'))
    assert build_probes(config, {"web": Mock(tools=Mock(node="a"))})["web"].tolerance is expected
