"""Tests that every kind of source tree gets a version that pip, dpkg and rpm sort between the releases."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from agent.comm.codec import MAX_LABEL_LENGTH
from packages.target import ROOT
from packages.version import VERSION
from packages.wheel import build_sdist, source_date_epoch
from tests.packaging.wheel_versions import assert_rising, git, unpacked, version_in
from tests.released.checkout import VERSIONS
from tests.support.capabilities import CLONE, needs, program

# The versions that the packages of the releases 0.1.0, 0.2.0 and 0.3.0 carry.
RELEASED_BUILDS = ("0.1.dev385+gcb450642", "0.1.dev1502+g7f8967e2", "0.1.dev2013+g6b329d11")
TIME = 1_750_000_000


def set_version(tree: Path, version: str) -> None:
    path = tree / "packages/version.py"
    path.write_text(re.sub(r"(?m)^VERSION = .*", f'VERSION = "{version}"', path.read_text()))


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a source tree without git that has only the files that determine the version."""
    monkeypatch.delenv("SOURCE_DATE_EPOCH", raising=False)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    tree = tmp_path / "tree"
    (tree / "packages").mkdir(parents=True)
    for name in ("pyproject.toml", "README.md", "LICENSE", "packages/documents.py", "packages/version.py"):
        shutil.copy(ROOT / name, tree / name)
    set_version(tree, "0.4.0.dev")
    return tree


def commit(tree: Path, time: int) -> None:
    """Commit the whole tree at the Unix time `time`, and create its repository if necessary."""
    git("init", "--quiet", cwd=tree)
    git("add", "--all", cwd=tree)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GIT_COMMITTER_DATE", f"{time} +0000")
        git("commit", "--quiet", "--allow-empty", "--message", "Change", cwd=tree)


@needs(program("git"), program("dpkg"), program("rpm"))
def test_builds_sort_after_the_releases_by_commit_and_before_the_next_release(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = [version_in(tree)]
    monkeypatch.setenv("SOURCE_DATE_EPOCH", str(TIME - 1))
    builds.append(version_in(tree))
    for time in (TIME, TIME, TIME, TIME + 1):
        commit(tree, time)
        builds.append(version_in(tree))
    assert [Version(build).dev for build in builds] == [0, *(TIME * 100 + n for n in (-100, 0, 1, 2, 100))]
    (tree / "README.md").write_text("Changed")
    builds.append(version_in(tree))
    set_version(tree, "0.4.0")
    assert version_in(tree) == "0.4.0"
    assert_rising([*RELEASED_BUILDS, "0.3.0", *builds, "0.4.0rc1", "0.4.0"])
    assert max(map(len, builds)) <= MAX_LABEL_LENGTH - 2, "Leave room for a version such as 0.10.10."


@needs(CLONE)
def test_shallow_clone_archive_and_sdist_have_the_version_of_their_commit(tree: Path, tmp_path: Path) -> None:
    for name in (".gitattributes", ".git_archival.txt"):
        shutil.copy(ROOT / name, tree)
    assert version_in(tree) == "0.4.0.dev0"
    commit(tree, TIME - 60)
    commit(tree, TIME)
    git("tag", "v7.8.9", cwd=tree)
    version = f"0.4.0.dev{TIME}00+g{git('rev-parse', 'HEAD', cwd=tree)[:8]}"
    git("clone", "--quiet", "--depth=1", tree.as_uri(), tmp_path / "shallow")
    git("archive", "--output", tmp_path / "archive.tar", "HEAD", cwd=tree)
    archive = unpacked(tmp_path / "archive.tar", tmp_path / "archive")
    (sdist,) = unpacked(build_sdist(tmp_path, "1700000000", tree), tmp_path / "sdist").iterdir()
    assert [version_in(source) for source in (tree, tmp_path / "shallow", archive, sdist)] == [version] * 4


@needs(program("git"))
def test_archive_is_built_with_the_timestamp_of_its_commit(tree: Path, tmp_path: Path) -> None:
    for name in (".gitattributes", ".git_archival.txt"):
        shutil.copy(ROOT / name, tree)
    with pytest.raises(SystemExit, match="SOURCE_DATE_EPOCH"):
        source_date_epoch(tree)
    commit(tree, TIME)
    git("archive", "--output", tmp_path / "archive.tar", "HEAD", cwd=tree)
    archive = unpacked(tmp_path / "archive.tar", tmp_path / "archive")
    assert source_date_epoch(archive) == source_date_epoch(tree) == str(TIME)


@needs(program("git"))
def test_tree_inside_another_repository_ignores_that_repository(tree: Path) -> None:
    commit(tree.parent, TIME)
    assert version_in(tree) == "0.4.0.dev0"


def test_invalid_source_date_epoch_is_rejected(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "today")
    with pytest.raises(subprocess.CalledProcessError) as caught:
        version_in(tree)
    assert "SOURCE_DATE_EPOCH is 'today'. Set it to a Unix time" in caught.value.stderr


@pytest.mark.quick
def test_version_follows_the_last_release_and_each_has_a_changelog_section() -> None:
    assert Version(VERSION) > max(map(Version, VERSIONS.values())), "Raise VERSION in packages/version.py."
    sections = re.findall(r"(?m)^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text())
    assert sections == [Version(VERSION).base_version, *reversed(VERSIONS.values())]
