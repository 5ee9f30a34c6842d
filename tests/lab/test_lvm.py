"""The `lvm` kit with LVM and a kernel that has device mapper."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator

import pytest

from tests.lab.guest import Guest
from tests.lab.hands import ask
from tests.lab.lab import VmLab
from tests.machines.machine import PROJECT, wait_until

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

LIMIT_S = 120.0
# Two disks as one, with a filesystem on a volume that is larger than either. No udev makes device files here.
MAKE = """
mkdir -p /etc/lvm
echo 'activation { udev_sync=0 udev_rules=0 }' >/etc/lvm/lvmlocal.conf
for disk in one two; do
    truncate --size 40M /mnt/disk/$disk
    losetup --find --show /mnt/disk/$disk
done >/run/disks
vgcreate --setautoactivation n my-data $(cat /run/disks)
lvcreate --yes --extents 100%FREE --name db my-data
mkfs.ext4 -q /dev/my-data/db
vgchange --activate n my-data
"""
RESOURCES = (
    ("lvm-data", {"kit": "lvm", "group": "my-data"}),
    (
        "fs-data",
        {"kit": "filesystem", "device": "/dev/my-data/db", "mount_point": "/mnt/DIR1", "type": "ext4"},
    ),
)


@pytest.fixture
def guest(built: None) -> Iterator[Guest]:
    """A machine with a group that isn't active, and with the kits for it."""
    with VmLab(("db-01",)) as lab:
        lab.start()
        guest = lab.guests["db-01"]
        guest.run("modprobe", "-a", "dm-mod", "loop")
        guest.shell(MAKE, LIMIT_S)
        settings = json.dumps({"node": "db-01", "cluster": "lab", "resources": RESOURCES})
        argv = (sys.executable, "-m", "tests.lab.kit_hands", settings)
        hands = guest.spawn(*argv, log="hands", env={"PYTHONPATH": str(PROJECT)})
        wait_until(lambda: "ready" in hands.said, LIMIT_S, "the kits are ready")
        yield guest


def test_a_group_of_two_disks_is_activated_for_its_filesystem_and_gone_afterwards(guest: Guest) -> None:
    assert ask(guest, LIMIT_S, "validate")["lvm-data"] == []
    assert ask(guest, LIMIT_S, "quick_check")["lvm-data"] == "volume group my-data isn't active"
    for _ in range(2):
        ask(guest, LIMIT_S, "restore")
        assert ask(guest, LIMIT_S, "quick_check") == {"lvm-data": "", "fs-data": ""}
    guest.write("/mnt/DIR1/file", "kept\n")
    with pytest.raises(AssertionError, match="a filesystem in use"):
        ask(guest, LIMIT_S, "recover", tag="lvm-data")
    for _ in range(2):
        ask(guest, LIMIT_S, "remove")
        assert "my--data" not in guest.run("dmsetup", "ls")
    ask(guest, LIMIT_S, "restore")
    assert guest.read("/mnt/DIR1/file") == "kept\n"
