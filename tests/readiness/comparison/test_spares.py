"""Tests which files count as spare copies, and what a readiness check makes of them."""

import random
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.readiness.comparison.differences import DifferenceFinder
from agent.readiness.comparison.fingerprint import HostFacts
from agent.readiness.comparison.needs import NeedsCollector, OwnerNeeds
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.spares import find_agreed_spares, find_copies, find_spares
from tests.support.waiting import on_loop


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.replace("ROOT", str(root)).encode())
    return [str(root / name) for name in files]


@pytest.mark.parametrize("suffix", [".20270103", ".org", "_old", "-2", "2", "~", ".bak", " (copy)", ".旧"])
def test_copy_with_any_suffix_is_spare(tmp_path, suffix):
    settings = "listen *:80;\naccept */*;\ninclude conf.d/*.conf;\n# include *;\n"
    original, copy = write(tmp_path, {"app.conf": settings, f"app.conf{suffix}": "include *;"})
    assert find_spares([original, copy], [tmp_path / "**"], [original]) == {copy: original}


@pytest.mark.parametrize(
    "line",
    [
        "include ROOT/sites/*;",
        "include sites/*;\r\n",
        '\ufeffIncludeOptional "${BASE}/sites/shop*" # all',
        "@include ./sites/shop.[0-9]",
        "files = ../*/sites/*.?",
        "map = hash:ROOT/sites/shop.1",
        "!includedir ROOT/sites/",
    ],
)
def test_copy_that_the_settings_select_is_not_spare(tmp_path, line):
    paths = write(tmp_path, {"app.conf": line, "sites/shop": "", "sites/shop.1": "", "app.conf.1": ""})
    assert list(find_spares(paths, [], ())) == paths[-1:]


@pytest.mark.parametrize(
    ("line", "copy", "is_spare"),
    [
        ("include sites/*;", "sites/.shop.un~", True),
        ("include sites/.*;", "sites/.shop.un~", False),
        (" * or include this file in another one.", "app.conf.bak", True),
        ("/* Nothing to include */", "app.conf.bak", True),
        ("http { include *; }", "app.conf.bak", False),
        ('{"includes": ["*.inc", "*"]}', "app.conf.bak", False),
    ],
)
def test_wildcard_selects_no_hidden_file_and_a_bare_one_needs_a_directive(tmp_path, line, copy, is_spare):
    paths = write(tmp_path, {"app.conf": line, "sites/shop": "", copy: ""})
    assert list(find_spares(paths, [], ())) == paths[-1:] * is_spare


def test_selection_extends_through_links_and_selected_copies(tmp_path):
    paths = write(tmp_path, {"site": "", "site2": "include site3;", "site3": "", "site4": ""})
    (tmp_path / "enabled").symlink_to("site2")
    assert list(find_spares([*paths, str(tmp_path / "enabled")], [], ())) == paths[-1:]


@pytest.mark.parametrize("names", ["a.conf a.conf-new.conf", "jobs.d/a jobs.d/a-daily", "a.conf b.conf.1"])
def test_file_that_is_no_copy_by_its_name_is_not_spare(tmp_path, names):
    assert not find_spares(write(tmp_path, dict.fromkeys(names.split(), "")), [], ())


def test_file_that_is_listed_by_name_is_not_spare(tmp_path):
    paths = write(tmp_path, {"a.conf": "", "a.conf.local": ""})
    assert not find_spares(paths, [Path(paths[1])], ())


def test_agreed_file_with_contents_of_its_own_is_not_spare(tmp_path):
    paths = write(tmp_path, {"env": "a", "env.production": "b", "env.1": "a", "env.bak": "c"})
    paths.append(str(tmp_path / "env.deleted"))
    assert set(find_spares(paths, [], paths)) == set(paths[2:])


def test_new_files_with_similar_names_follow_together(tmp_path):
    paths = write(tmp_path, {"host": "", "host.key": "", "a.conf": "", "a.conf.1": "", "a.conf.12": ""})
    assert find_agreed_spares(paths, [], [paths[2]]) == set(paths[3:])


def test_arbitrary_settings_neither_fail_nor_hide_a_named_file(tmp_path):
    generator = random.Random(7)
    pieces = [*"*?[]!-/\\.${}\"' \n\r;é", "include ", "a", "..", "**"]
    for _ in range(200):
        noise = "".join(generator.choices(pieces, k=30))
        paths = write(tmp_path, {"a.conf": f"{noise}\nuse a.conf.1\n", "a.conf.1": "", "a.conf.2": ""})
        assert paths[1] not in find_spares(paths, [], ())


@pytest.mark.parametrize(
    ("copy", "is_problem"),
    [
        ("app.conf.20270103", False),
        ("app.conf.bak", False),
        ("on/site.1", True),
        ("on/site.bak", True),
    ],
)
@pytest.mark.parametrize("holder", ["owner", "standby"])
@on_loop
async def test_copy_on_one_node_is_a_note_unless_it_is_included(tmp_path, holder, copy, is_problem):
    trees = [tmp_path / "**"]
    facts = HostFacts(AsyncMock())
    write(tmp_path, {"app.conf": "include on/*;", "on/site": ""})

    def become(node):
        write(tmp_path, {copy: "old"}) if node == holder else (tmp_path / copy).unlink(missing_ok=True)

    become("owner")
    files = await facts.tree_fingerprints(trees, Scope())
    assert not any(path.endswith(".bak") for path in files)  # Only `copies` lists a backup.
    needs = OwnerNeeds([], {}, 0, files, copies=find_copies(files, trees, (), Scope()))
    become("standby")
    collector = Mock(trees=lambda _: trees, scope=lambda _: Scope())
    collector.find_copies = AsyncMock(
        side_effect=lambda _, ours, _named, **_others: find_copies(ours, trees, (), Scope())
    )
    node = SimpleNamespace(state=SimpleNamespace(me="b"))
    history = Mock(compare_if_new=AsyncMock(return_value={}))
    finder = DifferenceFinder(
        node, collector, facts, Mock(explain=AsyncMock(return_value={})), history=history
    )
    ((_, finding),) = await finder.compare("a", "app", needs, {})
    assert copy in finding.problem
    assert finding.note != is_problem


@on_loop
async def test_included_backup_is_listed_for_a_copy_unless_the_owner_has_it(tmp_path):
    *files, backup = write(tmp_path, {"app.conf": "include on/*;", "on/site": "", "on/site.bak": ""})
    collector = NeedsCollector(
        Mock(),
        dict,
        lambda _: [tmp_path / "**"],
        run=Mock(),
        facts=Mock(),
        verifier=Mock(),
        rpc=Mock(),
        unverified_paths=lambda _: (),
        may_differ=lambda _: (),
        uses=lambda _: (),
    )
    collector.scope = lambda _: Scope()
    await collector.find_copies("app", files, ())
    assert collector.read_backups("app") == [backup]
    await collector.find_copies("app", files, (), on_owner=[backup])
    assert collector.read_backups("app") == []
