"""Tests that the wheel is reproducible, contains only the project, and takes its version from git tags."""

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
from tests.packaging.conftest import BuildArtifacts
from tests.packaging.wheel_versions import TIMEOUT_S, git, version_in
from tests.support.capabilities import CLONE, needs, program, require


def clone(to: Path, *options: str) -> Path:
    require(CLONE)
    git("clone", "--quiet", "--no-tags", *options, ROOT.as_uri(), to)
    return to


def unpacked(archive: Path, to: Path) -> Path:
    """Extract `archive` with tar, because the extraction filters of `tarfile` differ between Python
    versions.
    """
    to.mkdir()
    subprocess.run(["tar", "--extract", "--file", archive, "--directory", to], check=True, timeout=TIMEOUT_S)
    return to


def test_wheel_is_reproducible_across_clones(tmp_path: Path) -> None:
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


def test_tag_sets_version_and_later_commit_gives_next_dev_version(tmp_path: Path) -> None:
    tree = clone(tmp_path / "tree")
    git("tag", "v7.8.9", cwd=tree)
    assert version_in(tree) == "7.8.9"
    git("archive", "--output", tmp_path / "archive.tar", "HEAD", cwd=tree)
    assert version_in(unpacked(tmp_path / "archive.tar", tmp_path / "archive")) == "7.8.9"
    sdist = build_sdist(tmp_path, source_date_epoch(tree), tree)
    assert version_in(unpacked(sdist, tmp_path / "sdist") / "kagemusha-7.8.9") == "7.8.9"
    git("commit", "--quiet", "--allow-empty", "--message", "On", cwd=tree)
    assert version_in(tree).startswith("7.8.10.dev1+g")


def test_shallow_clone_without_tags_gets_lowest_dev_version(tmp_path: Path) -> None:
    assert version_in(clone(tmp_path / "tree", "--depth=1")).startswith("0.1.dev1+g")


def test_tree_without_git_gets_fallback_version(tmp_path: Path) -> None:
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
def test_python_version_converts_to_deb_and_rpm_format(python: str, native: str) -> None:
    assert native_version(python) == native


@needs(program("dpkg"), program("rpm"))
def test_dpkg_and_rpm_sort_versions_as_python_does() -> None:
    rising = [
        *("0.1.dev300+g1", "0.1.0", "0.2.0.dev1", "0.2.0.dev12", "0.2.0a1.dev1", "0.2.0a1", "0.2.0b2"),
        *("0.2.0rc1", "0.2.0", "0.2.0.post1.dev1", "0.2.0.post1", "0.2.1.dev1+gabc", "0.2.1", "0.10.0"),
    ]
    natives = [native_version(each) for each in rising]
    for older, newer in pairwise(natives):
        subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True, timeout=TIMEOUT_S)
        # Use rpm's own comparison through its Lua interpreter, in which -1 means older.
        asked = f'%{{lua:print(rpm.vercmp("{older}", "{newer}"))}}'
        done = subprocess.run(
            ["rpm", "--eval", asked], check=True, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert done.stdout.strip() == "-1", (older, newer)


def test_wheel_contains_only_project_packages_and_examples(built: BuildArtifacts) -> None:
    with zipfile.ZipFile(built.wheel) as wheel:
        names = wheel.namelist()
    tops = {name.split("/")[0].rsplit("-", 1)[0] for name in names}
    assert {each for each in tops if not each.startswith("kagemusha")} == {"agent", "recovery_kits"}
    beside = {name.partition(".data/")[2].split("/garoon/")[0] for name in names if "/garoon/" in name}
    assert beside == {"data/share/doc/kagemusha/examples"}
