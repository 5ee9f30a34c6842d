"""Tests that each package format needs only its own build tool."""

from __future__ import annotations

import shutil

import pytest

from packages.__main__ import select_formats


def test_deb_is_built_without_rpm_unless_the_rpm_is_required(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(shutil, "which", {"dpkg-deb": "/usr/bin/dpkg-deb"}.get)
    assert select_formats([]) == ["deb"]
    assert "no .rpm is built" in capsys.readouterr().err
    assert select_formats(["deb"]) == ["deb"]
    with pytest.raises(SystemExit, match="install rpm first"):
        select_formats(["deb", "rpm"])


def test_build_fails_without_any_packaging_tool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: None)
    with pytest.raises(SystemExit, match="install dpkg or rpm first"):
        select_formats([])
