"""Tests that the example configurations are valid, including the storage-only part that is applied first."""

import shlex
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.cli.parser import parse_arguments
from agent.config.load import load
from recovery_kits.registry import kits
from tests.apps import catalogue, sftp_example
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


def test_application_test_protects_and_uses_sftp_as_its_example_does() -> None:
    tested = catalogue.SFTP
    options = parse_arguments(shlex.split(sftp_example.PROTECT)[1:])
    assert [options.service, *options.more_services] == [f"{unit}.service" for unit in tested.units]
    assert tuple(map(str, options.data)) == tested.data
    assert options.check == tested.check.format(port=tested.port)
    assert f"\nPort {tested.port}\n" in tested.files["/etc/sftp/sshd_config"]
    assert f"]:{tested.port} " in sftp_example.PIN
    for argument in ("put -f ", f"sftp -b - -P {tested.port} ", "-o StrictHostKeyChecking=yes", " alice@"):
        assert argument in sftp_example.UPLOAD
        assert argument in tested.write
