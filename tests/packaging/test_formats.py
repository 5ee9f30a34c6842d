"""Tests that each package format needs only its own build tool."""

import shutil
import tomllib
from functools import partial
from pathlib import Path

import pytest

from packages import __main__ as builder
from packages.__main__ import main, select_formats
from packages.target import ROOT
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


def test_build_reports_all_missing_prerequisites_at_once(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(shutil, "which", {"dpkg-deb": "/usr/bin/dpkg-deb"}.get)
    monkeypatch.delenv("SOURCE_DATE_EPOCH", raising=False)
    monkeypatch.setattr(builder, "source_date_epoch", partial(source_date_epoch, tmp_path))
    arguments = ["--format", "rpm", "--machine", "x86_64", "aarch64"]
    with pytest.raises(SystemExit) as caught:
        main([*arguments, "--out", str(tmp_path / "dist")])
    tool, strip, timestamp = str(caught.value).splitlines()
    assert "install rpm-build" in tool
    assert "install elfutils" in strip
    assert "SOURCE_DATE_EPOCH=$(date +%s)" in timestamp
    assert not list(tmp_path.iterdir())
