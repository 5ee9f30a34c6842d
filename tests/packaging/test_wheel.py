"""The wheel is the same wherever it is built, installs by itself, and is numbered by git's tags."""

from __future__ import annotations

import os
import shutil
import subprocess
import zipfile
from itertools import pairwise
from pathlib import Path

import pytest

from packages.target import ROOT, native_version
from packages.wheel import build_sdist, build_wheel, source_date_epoch
from tests.packaging.conftest import Built
from tests.packaging.wheel_versions import LIMIT_S, git, version_in


def clone(to: Path, *options: str) -> Path:
    if not (ROOT / ".git").exists():
        pytest.skip("this source tree is no clone")
    git("clone", "--quiet", "--no-tags", *options, ROOT.as_uri(), to)
    return to


def unpacked(archive: Path, to: Path) -> Path:
    """By tar: how Python is told to take no harm from an archive differs between its versions."""
    to.mkdir()
    subprocess.run(["tar", "--extract", "--file", archive, "--directory", to], check=True, timeout=LIMIT_S)
    return to


def test_two_clones_in_different_folders_build_the_same_bytes(tmp_path: Path) -> None:
    first, second = clone(tmp_path / "a"), clone(tmp_path / "elsewhere" / "b")
    for path in second.rglob("*"):
        os.utime(path, (1_000_000_000, 1_000_000_000), follow_symlinks=False)
    (second / "agent").chmod(0o700)
    (second / "agent/cli/main.py").chmod(0o600)
    wheels = [
        build_wheel(tmp_path / f"out-{each.name}", source_date_epoch(each), each) for each in (first, second)
    ]
    assert wheels[0].name == wheels[1].name
    assert wheels[0].read_bytes() == wheels[1].read_bytes()


def test_a_tag_is_the_version_and_what_follows_it_leads_to_the_next(tmp_path: Path) -> None:
    tree = clone(tmp_path / "tree")
    git("tag", "v7.8.9", cwd=tree)
    assert version_in(tree) == "7.8.9"
    git("archive", "--output", tmp_path / "archive.tar", "HEAD", cwd=tree)
    assert version_in(unpacked(tmp_path / "archive.tar", tmp_path / "archive")) == "7.8.9"
    sdist = build_sdist(tmp_path, source_date_epoch(tree), tree)
    assert version_in(unpacked(sdist, tmp_path / "sdist") / "kagemusha-7.8.9") == "7.8.9"
    git("commit", "--quiet", "--allow-empty", "--message", "On", cwd=tree)
    assert version_in(tree).startswith("7.8.10.dev1+g")


def test_a_shallow_clone_without_tags_has_a_version_before_every_release(tmp_path: Path) -> None:
    assert version_in(clone(tmp_path / "tree", "--depth=1")).startswith("0.1.dev1+g")


def test_a_tree_that_git_knows_nothing_of_has_one_too(tmp_path: Path) -> None:
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    assert version_in(tmp_path) == "0.0"


@pytest.mark.parametrize(
    ("python", "native"),
    [
        ("0.2.0", "0.2.0"),
        ("0.2.0rc1", "0.2.0~rc1"),
        ("0.2.0.dev5+gabc", "0.2.0~~dev5+gabc"),
        ("0.2.0a1.dev3", "0.2.0~a1~dev3"),
        ("1!2.0.post1", "1:2.0.post1"),
    ],
)
def test_a_version_in_the_distributions_words(python: str, native: str) -> None:
    assert native_version(python) == native


@pytest.mark.skipif(not (shutil.which("dpkg") and shutil.which("rpm")), reason="dpkg or rpm is missing")
def test_dpkg_and_rpm_sort_versions_as_python_does() -> None:
    rising = [
        *("0.1.dev300+g1", "0.1.0", "0.2.0.dev1", "0.2.0.dev12", "0.2.0a1.dev1", "0.2.0a1", "0.2.0b2"),
        *("0.2.0rc1", "0.2.0", "0.2.0.post1.dev1", "0.2.0.post1", "0.2.1.dev1+gabc", "0.2.1", "0.10.0"),
    ]
    natives = [native_version(each) for each in rising]
    for older, newer in pairwise(natives):
        subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True, timeout=LIMIT_S)
        # rpm's own comparison, in its Lua: -1 is older.
        asked = f'%{{lua:print(rpm.vercmp("{older}", "{newer}"))}}'
        done = subprocess.run(
            ["rpm", "--eval", asked], check=True, capture_output=True, text=True, timeout=LIMIT_S
        )
        assert done.stdout.strip() == "-1", (older, newer)


def test_a_wheel_holds_the_project_and_nothing_else(built: Built) -> None:
    with zipfile.ZipFile(built.wheel) as wheel:
        names = wheel.namelist()
    tops = {name.split("/")[0].rsplit("-", 1)[0] for name in names}
    assert {each for each in tops if not each.startswith("kagemusha")} == {"agent", "recovery_kits"}
    beside = {name.partition(".data/")[2].split("/garoon/")[0] for name in names if "/garoon/" in name}
    assert beside == {"data/share/doc/kagemusha/examples"}
