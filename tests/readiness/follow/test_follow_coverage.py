"""Tests which deletions follow the owner, and which further files and paths a standby needs."""

from pathlib import Path

import pytest

from agent.readiness.comparison.scope import Scope
from agent.readiness.follow import coverage
from agent.readiness.follow.coverage import Sources
from agent.readiness.follow.placements import Placements

KEY = "-----BEGIN PRIVATE KEY-----\n"
PACKAGED = Path("/usr/share/no-such-application/default.conf")


def create(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    ("name", "follows"),
    [
        ("app/site.conf", True),
        ("app/present.conf", False),
        ("other/site.conf", False),
        ("app/site.conf.swp", False),
        ("app/node.conf", False),
        ("app/data/table", False),
        (PACKAGED, False),
    ],
    ids=["deleted", "present", "not selected", "leftover", "accepted", "on the mirror", "packaged"],
)
def test_deletion_follows_only_for_a_file_that_would_be_covered(tmp_path, name, follows):
    create(tmp_path / "app/present.conf")
    scope = Scope([tmp_path / "app/node.conf"], moving=[tmp_path / "app/data"])
    found = coverage.survey(Sources([], [tmp_path / "app/**", PACKAGED], [], [], [], []), scope)
    path = str(tmp_path / name)
    assert found.select_deleted([path], scope) == [path] * follows


@pytest.mark.parametrize(
    ("scope", "needed"),
    [
        (lambda _home: Scope(), {"link", "current", "release/file"}),
        (lambda home: Scope([home / "current"]), {"link", "release/file"}),
        (lambda home: Scope(moving=[home / "release"]), set()),
    ],
    ids=["plain", "accepted", "on the mirror"],
)
def test_links_to_a_used_file_are_needed_unless_they_may_differ_or_move(tmp_path, scope, needed):
    create(tmp_path / "release/file")
    (tmp_path / "current").symlink_to("release")
    (tmp_path / "link").symlink_to("current/file")
    found = coverage.survey(Sources([], [], [], [], [tmp_path / "link"], []), scope(tmp_path))
    assert found.needed == {str(tmp_path / name) for name in needed}


@pytest.mark.parametrize(
    ("name", "text", "is_needed"),
    [("etc/users", "", True), ("srv/site.key", KEY, True), ("srv/index.html", "", False)],
)
def test_named_file_is_needed_only_if_it_is_a_setting_or_a_credential(
    tmp_path, monkeypatch, name, text, is_needed
):
    monkeypatch.setattr(coverage, "ETC", tmp_path / "etc")
    named = create(tmp_path / name, text)
    main = create(tmp_path / "main.conf", f"include {named}")
    found = coverage.survey(Sources([], [main], [], [], [], []), Scope())
    assert found.needed == ({str(named)} if is_needed else set())


def test_target_of_a_named_link_that_each_host_has_for_itself_is_not_needed(tmp_path):
    (link := tmp_path / "ssl-cert-snakeoil.key").symlink_to(create(tmp_path / "host.key", KEY))
    main = create(tmp_path / "main.conf", f"key {link}")
    assert not coverage.survey(Sources([], [main], [], [], [], []), Scope()).needed


@pytest.mark.parametrize(
    ("path", "scope", "is_required"),
    [
        ("/usr/bin/env", Scope(), True),
        (str(PACKAGED), Scope(), False),
        ("/dev/null", Scope(), False),
        ("/usr/bin/env", Scope([Path("/usr/bin/env")]), False),
        ("/usr/bin/env", Scope(moving=[Path("/usr/bin")]), False),
    ],
    ids=["present", "absent", "volatile", "accepted", "on the mirror"],
)
def test_named_path_is_a_prerequisite_only_if_it_stays_on_the_owner(path, scope, is_required):
    assert coverage.find_prerequisites([path], scope) == ({path: path} if is_required else {})


@pytest.mark.parametrize(
    ("directory", "is_current"), [("conf.d", False), (".git", True), ("accepted", True), ("data", True)]
)
def test_change_in_an_excluded_directory_does_not_outdate_the_coverage(tmp_path, directory, is_current):
    (changing := tmp_path / directory / "sub").mkdir(parents=True)
    scope = Scope([tmp_path / "accepted"], moving=[tmp_path / "data"])
    found = coverage.survey(Sources([], [tmp_path / "**"], [], [], [], []), scope)
    changing.rmdir()
    assert found.is_current() == is_current


def test_directory_that_was_renamed_and_put_back_counts_as_replaced(tmp_path):
    directory = create(tmp_path / "app/main.conf").parent
    placements = Placements()
    placed_at = placements.find_latest(directory)
    while directory.stat().st_ctime <= placed_at:  # The time has a coarse resolution.
        directory.rename(tmp_path / "aside").rename(directory)
    assert placements.find_latest(directory) > placed_at
