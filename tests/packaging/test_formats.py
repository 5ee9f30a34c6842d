"""Tests that each package format needs only its own build tool."""

import shutil
import tomllib
from functools import partial
from pathlib import Path

import pytest

from packages import __main__ as builder
from packages.__main__ import main, select_formats
from packages.target import OWN_PYTHON, ROOT, find_distribution_python
from packages.wheel import source_date_epoch
from requirements import prepare


def test_deb_is_built_without_rpm_unless_the_rpm_is_required(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(shutil, "which", {"dpkg-deb": "/usr/bin/dpkg-deb"}.get)
    assert select_formats([]) == ["deb"]
    assert "no .rpm is built" in capsys.readouterr().err
    assert select_formats(["deb"]) == ["deb"]
    with pytest.raises(SystemExit, match="install rpm-build"):
        select_formats(["deb", "rpm"])


def test_build_fails_without_any_packaging_tool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: None)
    with pytest.raises(SystemExit, match="install dpkg or rpm-build"):
        select_formats([])


def test_rpm_needs_neither_dpkg_nor_apt(monkeypatch):
    monkeypatch.setattr(shutil, "which", {"rpmbuild": "/usr/bin/rpmbuild"}.get)
    table = tomllib.loads((ROOT / "requirements/needs.toml").read_text())
    assert prepare.resolve_dependencies(table, ["packages"], root=True).debian == ()
    assert select_formats([]) == ["rpm"]


def test_missing_python_is_reported_before_anything_is_built(monkeypatch, tmp_path):
    monkeypatch.setattr(shutil, "which", {"dpkg-deb": "/usr/bin/dpkg-deb"}.get)
    with pytest.raises(SystemExit, match=r"install python3\.99"):
        main(["--python", OWN_PYTHON, "3.99", "--out", str(tmp_path)])
    assert not list(tmp_path.iterdir())


def test_build_reports_all_missing_prerequisites_at_once(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(shutil, "which", {"dpkg-deb": "/usr/bin/dpkg-deb"}.get)
    monkeypatch.delenv("SOURCE_DATE_EPOCH", raising=False)
    monkeypatch.setattr(builder, "source_date_epoch", partial(source_date_epoch, tmp_path))
    arguments = ["--format", "rpm", "--python", "3.98", "3.99", "--machine", "x86_64", "aarch64"]
    with pytest.raises(SystemExit) as caught:
        main([*arguments, "--out", str(tmp_path / "dist")])
    tool, first_python, second_python, timestamp = str(caught.value).splitlines()
    assert "install rpm-build" in tool
    assert "install python3.98" in first_python
    assert "install python3.99" in second_python
    assert "SOURCE_DATE_EPOCH=$(date +%s)" in timestamp
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("default", "others", "expected"),
    [("3.11", ["3.15"], "3.11"), ("3.9", ["3.12", "3.14"], "3.14"), ("3.10", [], OWN_PYTHON)],
)
def test_package_is_built_for_the_distributions_python(tmp_path, monkeypatch, default, others, expected):
    for version in (default, *others):
        (tmp_path / f"python{version}").touch()
    (tmp_path / "python3").symlink_to(f"python{default}")
    monkeypatch.setattr("packages.target.SYSTEM_PROGRAMS", tmp_path)
    assert find_distribution_python() == expected


@pytest.mark.parametrize("version", ["python3.13", "3.9", "3.13.5", "313"])
def test_invalid_python_version_is_rejected_without_advice_to_install_it(
    version: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--python", version, "--out", str(tmp_path)])
    assert caught.value.code == 2
    assert f"{version!r} is not a Python version from 3.11 on" in capsys.readouterr().err
