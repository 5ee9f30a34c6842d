"""Tests that forms normalize typed values, leave free text alone, and name each mistake at its field."""

import re
import tomllib
from functools import reduce
from operator import getitem
from pathlib import Path
from random import Random

import pytest

from agent.config.forms import NEW, Form, FormRequest
from agent.config.load import parse
from recovery_kits.registry import BUILT_IN, kits
from tests.config.kit_examples import load_example
from tests.config.typing_habits import pad, retype

FREE_TEXT = " \uff11\uff0e\uff12 text\u3000"
# These examples are values of their key, but need or exclude another key of the kit's example.
DEPENDENT = {"public_ip", "lifecycle_hook", "comm_path", "route_tables_by", "vpc", "addresses"}


def submit(text, table, values):
    active = parse(text, Path(), kits())
    return Form(FormRequest(text, list(table), values), kits()).submit(active)


def shared_fields(text, table):
    return [field for field in Form(FormRequest(text, list(table)), kits()).fields() if not field.node]


def entry_for(field, text):
    return [text] if isinstance(field.value, list) else text


def written(draft, table):
    assert (draft.errors, draft.problems) == ({}, [])
    return reduce(getitem, table, tomllib.loads(draft.text))


@pytest.mark.parametrize("kind", BUILT_IN)
def test_pasted_spaces_change_no_value_of_a_kit(kind):
    random, (text, table) = Random(kind), load_example(kind)
    values = {}
    for field in shared_fields(text, table):
        if field.value and not field.secret and field.key != "parameters":
            is_list = isinstance(field.value, list)
            values[field.key] = (
                [pad(random, item) for item in field.value] if is_list else pad(random, field.value)
            )
    assert values
    assert written(submit(text, table, values), table) == reduce(getitem, table, tomllib.loads(text))


@pytest.mark.parametrize(
    ("kind", "key", "entry", "value"),
    [
        ("ip", "address", "10.1.0.77/32", "10.1.0.77/32"),
        ("ip", "device", "eth1", "eth1"),
        ("ip", "announce", "true", True),
        ("ip", "max_recoveries", "12", 12),
        ("ip", "recovery_window", "1.5d", "36h"),
        ("ip", "check_interval", "60s", "60s"),
        ("haproxy", "listen", ["10.1.0.20:8080"], ["10.1.0.20:8080"]),
        ("route", "destination", "10.1.0.77/32", "10.1.0.77/32"),
        ("route53", "value", "10.0.3.77", "10.0.3.77"),
        ("container", "image", "web:1.2", "web:1.2"),
        ("ebs", "volume", "vol-00000000000000077", "vol-00000000000000077"),
    ],
)
def test_full_width_value_is_written_in_ascii(kind, key, entry, value):
    random, (text, table) = Random(key), load_example(kind)
    typed = [retype(random, entry[0]), " "] if isinstance(entry, list) else retype(random, entry)
    assert written(submit(text, table, {key: typed}), table)[key] == value


def test_backup_schedule_is_written_in_the_spelling_of_older_nodes():
    random, (text, table) = Random(0), load_example("mirror")
    values = {"backup.every": "1d", "backup.at": "03:00+09:00", "backup.copy_to": "ap-northeast-3"}
    draft = submit(text, table[:2], {key: retype(random, value) for key, value in values.items()})
    assert written(draft, table[:2])["backup"] == {
        "every": "24h",
        "at": "03:00+09:00",
        "copy_to": "ap-northeast-3",
    }


@pytest.mark.parametrize(
    ("kind", "key", "entry"),
    [
        ("generic", "info", FREE_TEXT),
        ("postgresql", "query", FREE_TEXT),
        ("container", "command", [FREE_TEXT, ""]),
        ("haproxy", "raw", [f"backend: http-response set-header X-Note{FREE_TEXT}"]),
        ("filesystem", "mount_point", "/mnt/資料\u3000\uff11"),
        ("filesystem", "device", "LABEL=\uff11"),
        ("nfs", "exports", ["/mnt/DIR1/\uff11 10.0.0.0/8(rw)"]),
    ],
)
def test_free_text_and_the_characters_of_names_are_kept(kind, key, entry):
    text, table = load_example(kind)
    assert written(submit(text, table, {key: entry}), table)[key] == entry


def test_expected_response_of_a_health_check_is_kept():
    text, table = load_example("systemd")
    values = {"health-check.check": "http", "health-check.port": "80", "health-check.expect": FREE_TEXT}
    assert written(submit(text, table, values), table)["health-check"]["expect"] == FREE_TEXT


def test_path_of_a_health_check_is_refused_instead_of_folded():
    text, table = load_example("systemd")
    values = {"health-check.check": "http", "health-check.port": "80", "health-check.path": "/a?b=\uff11"}
    assert "full-width" in submit(text, table, values).errors["health-check.path"]


def test_spaces_between_export_options_are_removed():
    text, table = load_example("nfs")
    draft = submit(text, table, {"exports": ["/mnt/DIR1/a  10.0.0.0/8( rw, sync ) ::1(ro)"]})
    assert written(draft, table)["exports"] == ["/mnt/DIR1/a 10.0.0.0/8(rw,sync) ::1(ro)"]


@pytest.mark.parametrize("client", ["10.0.0.0/8 (rw)", "10.0.0.0/8(async)", "10.0.0.1/8", "::1(rx)"])
def test_mistake_in_an_export_is_named_once(client):
    text, table = load_example("nfs")
    assert submit(text, table, {"exports": [f"/mnt/DIR1/a {client}"]}).errors["exports"].count("invalid") == 1


def test_blank_field_deletes_its_key():
    text, table = load_example("nfs")
    assert "lease" not in written(submit(text, table, {"lease": "\u3000"}), table)


@pytest.mark.slow
@pytest.mark.parametrize("kind", BUILT_IN)
def test_each_mistake_is_named_at_its_field_with_valid_examples(kind):
    text, table = load_example(kind)
    typed = re.compile(r"a duration|an integer|an absolute path|an IP|true or false")
    fields = [
        field for field in shared_fields(text, table) if kind == "ip" or field.section in {"", "options"}
    ]
    errors = submit(text, table, {field.key: entry_for(field, "? ?") for field in fields}).errors
    assert {field.key for field in fields if typed.match(field.expected)} <= errors.keys()
    for field in fields:
        if field.key not in DEPENDENT and not field.key.startswith("health-check."):
            examples = errors.get(field.key, "").partition(" such as ")[2].partition(", but got")[0]
            for example in re.findall(r'"([^"]+)"', examples):
                assert field.key not in submit(text, table, {field.key: entry_for(field, example)}).errors


def test_invalid_name_does_not_hide_the_other_mistakes():
    text, table = load_example("ip")
    values = {NEW: "a b", "kit": "ip", "address": "10.1.0.300/32", "device": "eth 0", "check_interval": "5"}
    draft = submit(text, (*table[:3], NEW), values)
    assert (draft.errors.keys(), draft.text) == (values.keys() - {"kit"}, text)


def test_existing_unusable_value_does_not_block_an_edit_but_a_new_one_does():
    text, table = load_example("nfs")
    text = text.replace("10.0.1.0/24(rw)", "10.0.1.0/24(noatime)")
    (line,) = reduce(getitem, table, tomllib.loads(text))["exports"]
    exports = [line, "/mnt/DIR1/more 10.0.1.0/24(rw)"]
    assert written(submit(text, table, {"exports": exports}), table)["exports"] == exports
    draft = submit(text, table, {"exports": [line, "/mnt/DIR1/more 10.0.1.0/24(noatime)"]})
    assert 'invalid export option "noatime"' in draft.errors["exports"]
