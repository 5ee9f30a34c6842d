"""Tests that the example configurations are valid, including the storage-only part that is applied first."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.cli.main import main
from agent.config.load import load
from recovery_kits.registry import kits
from tests.machines.machine import PROJECT

EXAMPLES = PROJECT / "examples"
SPLIT_MARKER = "# What follows"


@pytest.mark.parametrize("name", [file.parent.name for file in sorted(EXAMPLES.glob("*/cluster.toml"))])
def test_example_configuration_passes_offline_check(name: str) -> None:
    assert main(["check", "--offline", str(EXAMPLES / name / "cluster.toml")]) == 0


@pytest.mark.parametrize("name", ["postgresql", "samba"])
def test_storage_part_of_example_is_valid_on_its_own(name: str, tmp_path: Path) -> None:
    assert (
        f"sed '/^{SPLIT_MARKER}/,$d' /root/cluster.toml" in (EXAMPLES / "postgresql/by-hand.md").read_text()
    )
    first = tmp_path / "cluster.toml"
    first.write_text((EXAMPLES / name / "cluster.toml").read_text().partition(SPLIT_MARKER)[0])
    assert list(load(first, kits()).resources) == ["mirror-data", "fs-data"]
