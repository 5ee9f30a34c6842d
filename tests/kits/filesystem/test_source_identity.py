"""Tests how the `filesystem` kit describes its source, which nodes compare to verify that they share data."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from recovery_kits.contract import Same, device_itself
from recovery_kits.filesystem import FilesystemKit
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner, command_failure

DISK = "/dev/nvme71n1"
CIFS, BIND = {"type": "cifs"}, {"type": "none", "options": "bind"}


@pytest.fixture
def run() -> ScriptedRunner:
    """Return the commands of a host that has one disk, with the label `data`."""
    run = ScriptedRunner()
    run.respond("findfs", response=command_failure("findfs"))
    run.respond("findfs", "LABEL=data", response=f"{DISK}\n")
    run.respond("blkid", response="0a34\n")
    run.respond("lsblk", response="\nvol01\n")
    run.respond("stat", response="inode 12\n")
    return run


def create_kit(run: ScriptedRunner, device: str, **settings: Any) -> FilesystemKit:
    parameters = FilesystemParameters(device=device, mount_point=Path("/mnt/data"), **settings)
    return FilesystemKit(parameters, tools(run))


@pytest.mark.parametrize(
    ("device", "settings", "identity"),
    [
        (DISK, {}, "UUID 0a34 on disk vol01"),
        ("LABEL=data", {}, "UUID 0a34 on disk vol01"),
        ("LABEL=detached", {}, "no device"),
        ("/srv/data", BIND, "inode 12"),
        ("/srv/data.img", {"options": "loop"}, "inode 12"),
        ("files:/data", {"type": "nfs4"}, "files:/data"),
        ("//files/data", CIFS, "//files/data"),
        ("//dev/data", CIFS, "//dev/data"),
    ],
)
def test_only_network_share_is_identified_by_its_name(
    run: ScriptedRunner, device: str, settings: dict[str, str], identity: str
) -> None:
    assert asyncio.run(create_kit(run, device, **settings).storage_identity()) == f"{identity} at /mnt/data"


@pytest.mark.parametrize(
    ("device", "settings", "disks"),
    [
        (DISK, {}, [DISK]),
        ("LABEL=data", {}, [DISK]),
        ("LABEL=detached", {}, []),
        ("tmpfs", {"type": "tmpfs"}, []),
        ("/dev/shm/data", BIND, []),
        ("//dev/data", CIFS, []),
    ],
)
def test_resource_claims_only_block_device_that_is_present(
    run: ScriptedRunner, device: str, settings: dict[str, str], disks: list[str]
) -> None:
    assert asyncio.run(create_kit(run, device, **settings).touches_here()) == tuple(map(device_itself, disks))


def test_owners_without_name_are_not_required_on_other_nodes(run: ScriptedRunner) -> None:
    run.respond("sh", response="g 70001\ng www-data\nu 70001\nu postgres\n")
    assert asyncio.run(create_kit(run, DISK).relies_on()) == [
        Same("group", "www-data"),
        Same("user", "postgres"),
    ]
