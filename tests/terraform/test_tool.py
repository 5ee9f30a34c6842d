"""Tests that an unavailable AWS provider is reported with its cause and never lets a test pass silently."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT
from tests.terraform import tool


def test_init_without_mirror_or_registry_reports_both_causes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(tool, "mirrors", list)
    unreachable = {"HTTPS_PROXY": "http://127.0.0.1:9", "TF_REGISTRY_DISCOVERY_RETRY": "0"}
    monkeypatch.setattr(tool, "SETTINGS", tool.SETTINGS | unreachable)
    folder = tool.copy_modules(tmp_path) / "modules/arbiter"
    with pytest.raises(tool.ToolUnavailableError) as said:
        tool.initialise(folder, "6")
    assert "there is no mirror of the AWS provider" in str(said.value)
    assert "the registry doesn't answer" in str(said.value)


def test_terraform_uses_the_running_provider(modules: Path, tmp_path: Path) -> None:
    """The folder's own copy of the provider cannot start."""
    folder = tool.copy_modules(tmp_path) / "modules/arbiter"
    tool.initialise_like(modules / "lab", folder)
    (platform,) = filter(Path.is_dir, folder.glob(f".terraform/providers/{tool.PROVIDER}/*/*"))
    platform.rename(tmp_path / "provider")
    platform.mkdir()
    (platform / "terraform-provider-aws").touch()
    assert "Success" in tool.terraform(folder, "validate")


def test_missing_provider_fails_run_when_skips_are_forbidden(tmp_path: Path) -> None:
    some = "tests/terraform/test_modules.py::test_everything_is_formatted"
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", some],
        cwd=PROJECT,
        env=os.environ | {tool.MIRROR_VARIABLE: str(tmp_path), "KAGE_NO_SKIPS": "1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout
    assert f"{tool.MIRROR_VARIABLE}={tmp_path}: there is no {tool.PROVIDER} in it" in run.stdout
