"""Tests that a host judges the disk of a new mirror by its content under every alias, with loop devices."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.api.requests.hosts import HostError
from agent.guided.hosts.mirror_setup import describe_disk
from tests.support.capabilities import LOOP_DEVICES, installed, needs

pytestmark = [pytest.mark.slow, needs(LOOP_DEVICES, installed("/usr/sbin/mkfs.ext4"))]
SIZE_BYTES = 16 << 20


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.strip()


@pytest.fixture
def alias(tmp_path: Path) -> Iterator[Path]:
    """Yield a link to a link to a blank loop device."""
    (tmp_path / "image").write_bytes(bytes(SIZE_BYTES))
    device = run("losetup", "--find", "--show", tmp_path / "image")
    (tmp_path / "xvda").symlink_to(device)
    (tmp_path / "data").symlink_to("xvda")
    yield tmp_path / "data"
    run("losetup", "--detach", device)


def test_blank_disk_is_accepted_under_an_alias(alias: Path) -> None:
    disk = describe_disk(str(alias))
    assert (disk.path, disk.size_bytes, disk.is_blank) == (str(alias), SIZE_BYTES, True)


def test_root_filesystem_is_refused_under_an_alias(alias: Path) -> None:
    run("/usr/sbin/mkfs.ext4", "-q", alias)
    with pytest.raises(HostError, match="holds ext4"):
        describe_disk(str(alias))


def test_partitioned_root_disk_is_refused_under_an_alias(alias: Path) -> None:
    partition = bytes([0x80, 0, 0, 0, 0x83, 0, 0, 0]) + (2_048).to_bytes(4, "little") * 2
    with alias.open("r+b") as disk:
        disk.write(bytes(446) + partition + bytes(48) + b"\x55\xaa")
    with pytest.raises(HostError, match="holds dos"):
        describe_disk(str(alias))
