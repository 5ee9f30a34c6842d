"""Tests that the file, the options, the forms and the query parameters judge the same text alike."""

import tomllib
from argparse import ArgumentTypeError
from functools import reduce
from operator import getitem
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from agent.api.transport.responses import HttpError
from agent.cli.main import main
from agent.cli.parser import parse_arguments, values
from agent.config.errors import ConfigError
from agent.config.forms import Form, FormRequest
from agent.config.load import parse
from agent.config.toml.durations import DAY_MS, format_duration
from agent.config.toml.editor import TomlEditor
from agent.config.unusable import find_unusable
from agent.server.parameters import read_number
from agent.server.routes.history import _parse_query
from recovery_kits.registry import kits
from tests.config.kit_examples import load_example
from tests.config.typing_habits import retype

TEXT, MIRROR = load_example("mirror")
HIERARCHY = MIRROR[:2]
TEXT += f'\n[hierarchy.{HIERARCHY[1]}.backup]\nevery = "12h"\n'
NFS_TEXT, NFS = load_example("nfs")


def in_file(text, where, value):
    """Return whether the file accepts a value without an error or a new note."""
    editor = TomlEditor(text)
    editor.set(where, value)
    try:
        return parse(editor.text(), Path(), kits()).notes == parse(text, Path(), kits()).notes
    except ConfigError:
        return False


def in_form(text, table, key, entry):
    """Return the value that a form writes, or None if it names a mistake at the field."""
    draft = Form(FormRequest(text, list(table), {key: entry}), kits()).submit(parse(text, Path(), kits()))
    assert (draft.errors.keys() - {key}, draft.problems) == (set(), [])
    return None if draft.errors else reduce(getitem, (*table, *key.split(".")), tomllib.loads(draft.text))


def in_option(command, option, text):
    """Return the value of an option, or None if it is refused."""
    try:
        return getattr(parse_arguments([*command.split(), f"--{option}={text}"]), option.replace("-", "_"))
    except SystemExit:
        return None


def spellings(text):
    return text, retype(Random(text), text)


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        *(("1d", DAY_MS), ("31d", 31 * DAY_MS), ("1d12h", 129_600_000), ("0.5 h", 1_800_000)),
        *((text, None) for text in ("32d", "14min", "24", "1w", "-1d", "1h1d", "often")),
    ],
)
def test_duration(text, ms):
    assert in_file(TEXT, (*HIERARCHY, "backup", "every"), text) == bool(ms)
    for typed in spellings(text):
        assert in_option("protect app", "backup-every", typed) == ms
        assert in_form(TEXT, HIERARCHY, "backup.every", typed) == (ms and format_duration(ms))


@pytest.mark.parametrize(("text", "port"), [("1", 1), ("65535", 65_535), ("0", None), ("65536", None)])
def test_port(text, port):
    assert in_file(TEXT, ("comm_path", "main", "port"), int(text)) == bool(port)
    for typed in spellings(text):
        assert in_option("init c --peer 10.0.0.2", "port", typed) == port
        assert in_form(TEXT, ("comm_path", "main"), "port", typed) == port


@pytest.mark.parametrize(
    ("text", "count"), [("1", 1), ("1000", 1_000), ("0", None), ("1001", None), ("x", None)]
)
def test_count(text, count):
    for typed in spellings(text):
        assert in_option("events", "limit", typed) == count
        assert in_form(TEXT, MIRROR, "check_failures", typed) == count
        request = SimpleNamespace(query_params={"limit": typed})
        for read in (
            lambda request: read_number(request, "limit", default=5, minimum=1, maximum=1_000),
            lambda request: _parse_query(request)[0].limit,
        ):
            if count:
                assert read(request) == count
            else:
                with pytest.raises(HttpError):
                    read(request)


@pytest.mark.parametrize(
    "text", ["10.0.6.12", "0.0.0.0", "224.0.0.1", "10.0.6", "10.0.6.12/24", "010.0.6.12"]
)
def test_address_of_a_node(text):
    address = text if text == "10.0.6.12" else None
    assert in_file(TEXT, ("comm_path", "main", "db-02"), text) == bool(address)
    for typed in spellings(text):
        assert str(in_option("init c --peer 10.0.0.2", "address", typed)) == str(address)
        assert in_form(TEXT, ("comm_path", "main"), "db-02", typed) == address


@pytest.mark.parametrize("text", ["10.1.0.10", "fd00::10", "127.0.0.1", "::", "224.0.0.1", "fe80::1%eth0"])
def test_virtual_address(text):
    address = text if text.endswith("10") else None
    assert in_file(TEXT, ("cluster", "vip"), text) == bool(address)
    for typed in spellings(text):
        assert str(in_option("protect app", "vip", typed)) == str(address)


@pytest.mark.parametrize("text", ["ap-northeast-3", "osaka", "ap-northeast-3a", "*"])
def test_region(text):
    region = text if text == "ap-northeast-3" else None
    assert in_file(TEXT, (*HIERARCHY, "backup", "copy_to"), text) == bool(region)
    for typed in spellings(text):
        assert in_option("protect app", "copy-backups-to", typed) == region
        assert in_form(TEXT, HIERARCHY, "backup.copy_to", typed) == region


@pytest.mark.parametrize(
    ("text", "is_valid"),
    [
        *((text, True) for text in ("10.0.1.0/24(rw,no_root_squash)", "fd00::/64(ro)", "10.0.1.5(rw)")),
        *((text, False) for text in ("10.0.1.0/24(noatime)", "10.0.1.0/24(async)", "10.0.1.5/24", "app(rw)")),
    ],
)
def test_export(text, is_valid):
    line = f"/mnt/DIR1/a {text}"
    assert in_file(NFS_TEXT, (*NFS, "exports"), [line]) == is_valid
    for typed in spellings(text):
        option = in_option("protect app", "export", f"/mnt/DIR1/a={typed}")
        assert option == ([(Path("/mnt/DIR1/a"), text)] if is_valid else None)
        assert in_form(NFS_TEXT, NFS, "exports", [f"/mnt/DIR1/a {typed}"]) == ([line] if is_valid else None)


@pytest.mark.parametrize(
    ("text", "path"),
    [("/mnt/DIR1/a", "/mnt/DIR1/a"), (" /mnt/DIR1/a\u3000", "/mnt/DIR1/a"), ("a", None), ("/a/../b", None)],
)
def test_path(text, path):
    assert in_file(NFS_TEXT, (*NFS, "state"), text.strip()) == bool(path)
    assert in_option("protect app", "accept", text) == (path and [path])
    assert in_form(NFS_TEXT, NFS, "state", text) == path


def test_option_keeps_the_space_of_an_existing_path(tmp_path):
    (spaced := tmp_path / "data ").mkdir()
    assert in_option("protect app", "data", spaced) == [spaced]
    assert in_option("protect app", "data", f"{tmp_path}/other ") == [tmp_path / "other"]


@pytest.mark.parametrize(
    ("command", "option", "text"),
    [
        ("switchover app", "timeout", "1d"),
        ("protect app", "check", "tcp://:5432"),
        ("protect app", "name", "app-1"),
        ("protect app", "elastic-ip", "203.0.113.7"),
        ("aws setup c --nodes 10.0.0.1", "second-path", "10.0.1.1,10.0.1.2"),
        ("aws setup c --nodes 10.0.0.1", "route-tables", "rtb-00000001,rtb-00000002"),
        ("iam-policy", "account", "111122223333"),
        ("events", "since", "2026-12-24 14:30"),
        ("mirror restore app", "initialization-rate", "300"),
    ],
)
def test_other_options_accept_pasted_and_full_width_text(command, option, text):
    plain, typed = (parse_arguments([*command.split(), f"--{option}={item}"]) for item in spellings(text))
    assert plain == typed


def test_address_of_a_backend_is_normalized():
    assert parse_arguments(["drain", spellings("10.0.3.21:8080")[1]]).member == "10.0.3.21:8080"


def test_duration_without_a_unit_is_refused_with_valid_examples():
    with pytest.raises(ArgumentTypeError, match=r"from 15min to 31d, such as 1h or 24h$"):
        values.backup_interval("24")
    editor = TomlEditor(TEXT)
    editor.set((*HIERARCHY, "backup", "every"), 24)
    with pytest.raises(ConfigError, match=r'has no unit\. Write it as "24min" or "24h"'):
        parse(editor.text(), Path(), kits())


def test_file_shows_the_plain_spelling_of_full_width_text():
    with pytest.raises(ConfigError, match=r'full-width characters\. Write "12h"'):
        parse(TEXT.replace('"12h"', '"\uff11\uff12h "'), Path(), kits())


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (TEXT.replace("[cluster]\n", '[cluster]\nvip = "::1"\n'), "line 2: cluster.vip: invalid virtual"),
        (TEXT + 'copy_to = "ap-northeast-1"\n', "backup.copy_to: invalid region for copies"),
        (NFS_TEXT.replace("(rw)", "(rx)", 1), 'exports: invalid export option "rx"'),
        (NFS_TEXT.replace('"eth0"', '"eth0 "'), 'device: invalid network device "eth0 "'),
    ],
    ids=["vip", "region", "export", "device"],
)
def test_value_that_cannot_work_is_only_a_note_in_a_file(text, note, tmp_path, capsys):
    (file := tmp_path / "cluster.toml").write_text(text)
    assert main(["check", "--offline", "--socket", str(tmp_path / "none"), str(file)]) == 0
    assert any(line.startswith("note: ") and note in line for line in capsys.readouterr().out.splitlines())


def test_region_of_the_host_counts_unless_the_file_names_one():
    document = tomllib.loads(TEXT + 'copy_to = "eu-west-1"\n')
    assert not list(find_unusable(document, kits(), "eu-west-1"))
    del document["aws"]
    assert not list(find_unusable(document, kits()))
    assert [found.where[-1] for found in find_unusable(document, kits(), "eu-west-1")] == ["copy_to"]


def test_form_refuses_copies_to_the_own_region():
    assert in_form(TEXT, HIERARCHY, "backup.copy_to", "ap-northeast-1") is None


@pytest.mark.parametrize(
    ("arguments", "files"), [("", None), ("--copy", []), ("--copy /a --copy /b /c", ["/a", "/b", "/c"])]
)
def test_repeated_copy_option_keeps_every_file(arguments, files):
    assert parse_arguments(["ready", "app", *arguments.split()]).copy == files
