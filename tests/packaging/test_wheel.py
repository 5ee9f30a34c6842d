"""Tests that the wheel is reproducible and contains only the project, and that its version converts."""

import os
import zipfile
from pathlib import Path

import pytest

from packages.target import ROOT, native_version
from packages.wheel import build_wheel, source_date_epoch
from tests.packaging.conftest import BuildArtifacts
from tests.packaging.wheel_versions import assert_rising, git
from tests.support.capabilities import CLONE, needs, program, require


def clone(to: Path, *options: str) -> Path:
    require(CLONE)
    git("clone", "--quiet", "--no-tags", *options, ROOT.as_uri(), to)
    return to


@pytest.mark.long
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
    assert_rising(rising)


def test_wheel_contains_only_project_packages_and_examples(built: BuildArtifacts) -> None:
    with zipfile.ZipFile(built.wheel) as wheel:
        names = wheel.namelist()
    assert "agent/i18n/en.json" in names
    assert any(name.endswith("/share/doc/kagemusha/CHANGELOG.md") for name in names)
    tops = {name.split("/")[0].rsplit("-", 1)[0] for name in names}
    assert {each for each in tops if not each.startswith("kagemusha")} == {"agent", "recovery_kits"}
    beside = {name.partition(".data/")[2].split("/garoon/")[0] for name in names if "/garoon/" in name}
    assert beside == {"data/share/doc/kagemusha/examples"}
