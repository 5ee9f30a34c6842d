"""Test of the `lvm` kit with real LVM tools and device mapper in a guest."""

import json
import sys
from collections.abc import Iterator

import pytest

from tests.lab.guest import Guest
from tests.lab.kit_rpc import call_driver
from tests.lab.lab import VmLab
from tests.machines.machine import PROJECT, wait_until

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

TIMEOUT_S = 120.0
# Creates a filesystem on a logical volume that spans two disks. The guest has no udev to create device nodes.
CREATE_VOLUME_GROUP = """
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
    """Provide a guest with an inactive volume group and a running driver for the `lvm` and `filesystem`
    kits.
    """
    with VmLab(("db-01",)) as lab:
        lab.start()
        guest = lab.guests["db-01"]
        guest.run("modprobe", "-a", "dm-mod", "loop")
        guest.shell(CREATE_VOLUME_GROUP, TIMEOUT_S)
        settings = json.dumps({"node": "db-01", "cluster": "lab", "resources": RESOURCES})
        argv = (sys.executable, "-m", "tests.lab.kit_hands", settings)
        hands = guest.spawn(*argv, log="hands", env={"PYTHONPATH": str(PROJECT)})
        wait_until(lambda: "ready" in hands.output, TIMEOUT_S, "the kits are ready")
        yield guest


def test_volume_group_is_activated_by_restore_and_deactivated_by_remove(guest: Guest) -> None:
    assert call_driver(guest, TIMEOUT_S, "validate")["lvm-data"] == []
    assert call_driver(guest, TIMEOUT_S, "quick_check")["lvm-data"] == "volume group my-data is not active"
    for _ in range(2):
        call_driver(guest, TIMEOUT_S, "restore")
        assert call_driver(guest, TIMEOUT_S, "quick_check") == {"lvm-data": "", "fs-data": ""}
    guest.write("/mnt/DIR1/file", "kept\n")
    call_driver(guest, TIMEOUT_S, "recover", tag="lvm-data")
    with pytest.raises(AssertionError, match="a filesystem in use"):
        call_driver(guest, TIMEOUT_S, "force_remove", tag="lvm-data")
    for _ in range(2):
        call_driver(guest, TIMEOUT_S, "remove")
        assert "my--data" not in guest.run("dmsetup", "ls")
    call_driver(guest, TIMEOUT_S, "restore")
    assert guest.read("/mnt/DIR1/file") == "kept\n"
    guest.shell("umount /mnt/DIR1; wipefs --all --force $(cat /run/disks)")  # LVM no longer finds the group.
    call_driver(guest, TIMEOUT_S, "force_remove", tag="lvm-data")
    assert "my--data" not in guest.run("dmsetup", "ls")
