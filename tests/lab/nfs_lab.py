"""Harness for the NFS kit: two servers that run the kits without agents, and one client.

The exported filesystem is on the disk of db-03, which the active server attaches over NBD, like an EBS
volume. db-03 is also the NFS client, and mounts the export through the virtual IP address. The test decides
which server is active. The servers' kits run in a chroot (`tests.lab.nfs_chroot`).
"""

import json
import sys
from typing import Any

from tests.lab import nfs_chroot
from tests.lab.kit_rpc import call_driver
from tests.lab.lab import ADDRESSES, VmLab
from tests.lab.nfs_chroot import ROOT
from tests.lab.nfs_client import SHARE, TIMEOUT_S
from tests.machines.machine import PROJECT, wait_until
from tests.machines.reference import VIRTUAL_ADDRESS

SERVERS, CLIENT = ("db-01", "db-02"), "db-03"
NFS, STATE = "nfs-dir1", "/mnt/DIR1/nfs-state"
DISK_MB = 64
RESOURCES = (
    ("fs-dir1", {"kit": "filesystem", "device": "/dev/nbd0", "mount_point": "/mnt/DIR1", "type": "ext4"}),
    (NFS, {"kit": "nfs", "exports": [f"{SHARE} 10.0.0.0/8(rw,no_root_squash)"], "state": STATE}),
    ("ip-vip", {"kit": "ip", "address": f"{VIRTUAL_ADDRESS}/32", "device": "eth0"}),
)


class NfsLab:
    """Two NFS server guests and a client guest, with operations that move the export between the servers."""

    def __init__(self, lab: VmLab) -> None:
        self.lab = lab
        self.client = lab.guests[CLIENT]

    def set_up(self) -> None:
        """Boot the guests, create the filesystem, and prepare both servers without activating either."""
        self.lab.start()
        self.client.run("mkfs.ext4", "-q", "/dev/vda")
        self.client.spawn("nbdkit", "-f", "file", "/dev/vda", log="nbdkit.log")
        self._start_drivers()

    def _start_drivers(self) -> None:
        """Set up the chroot and start the kit driver on both freshly booted servers."""
        settings = {"cluster": "lab", "resources": RESOURCES}
        drivers = []
        for name in SERVERS:
            guest = self.lab.guests[name]
            guest.run("modprobe", "nbd")
            nfs_chroot.make(guest)
            request = json.dumps({"node": name, **settings})
            argv = ("chroot", ROOT, sys.executable, "-m", "tests.lab.kit_hands", request)
            drivers.append(guest.spawn(*argv, log=f"{name}.hands", env={"PYTHONPATH": str(PROJECT)}))
        wait_until(
            lambda: all("ready" in driver.output for driver in drivers), TIMEOUT_S, "drivers are ready"
        )

    def call(self, node: str, action: str, **fields: Any) -> Any:
        """Send a request to a server's kit driver and return its result. A kit error raises
        AssertionError.
        """
        return call_driver(self.lab.guests[node], TIMEOUT_S, action, **fields)

    def serve(self, node: str) -> None:
        """Make `node` the active server: attach the disk, restore the resources, and route the virtual
        address to it.
        """
        storage = ADDRESSES[CLIENT][0]
        self.lab.guests[node].run("nbd-client", storage, "/dev/nbd0")
        self.call(node, "restore")
        gateway = ADDRESSES[node][0]
        self.lab.vpc.run("ip", "route", "replace", f"{VIRTUAL_ADDRESS}/32", "via", gateway)

    def release(self, node: str) -> None:
        """Deactivate a server: remove its resources and detach the disk."""
        self.call(node, "remove")
        self.lab.guests[node].run("nbd-client", "-d", "/dev/nbd0")
