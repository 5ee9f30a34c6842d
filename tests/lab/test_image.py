"""Tests that the VM lab reports the reason when the host cannot run guests or the images are not built."""

import os
from pathlib import Path

import pytest

from tests.lab import image
from tests.lab.lab import VmLab


@pytest.fixture
def able(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the host appear to meet all requirements of the VM lab."""
    monkeypatch.setattr(image, "unsupported_reason", lambda: "")


def test_vm_lab_requires_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(image.LabUnavailableError, match="needs root"):
        VmLab()


def test_build_is_skipped_with_message_on_unsupported_host(capsys: pytest.CaptureFixture[str]) -> None:
    built = list[str]()
    image.build_if_possible("the VM lab needs a moon", lambda: built.append("an image"))
    assert built == []
    assert capsys.readouterr().err == "lab: the VM lab needs a moon; its tests will be skipped\n"


@pytest.mark.usefixtures("able")
def test_missing_or_stale_image_error_names_build_command(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(image, "BUILD", tmp_path)
    with pytest.raises(image.LabUnavailableError, match="make lab"):
        VmLab()
    (tmp_path / "built").write_text("of another version")
    with pytest.raises(image.LabUnavailableError, match="make lab"):
        VmLab()
