"""A simulated VPC with virtual machines that have the addresses of the reference cluster's nodes.

    with VmLab() as lab:
        lab.start()
        lab.guests["db-01"].shell("mkfs.xfs -q /dev/vda && mount /dev/vda /mnt/DIR1")
        lab.power_cut("db-01", keep=some(seed=7))
        lab.start("db-01")

Network faults (`cut`, `partition`, `heal`) drop packets on the VPC's side, so a guest still sees its carrier
up. `Guest.set_carrier` takes the link itself down.
"""

import os
import shutil
import tempfile
from contextlib import ExitStack
from ipaddress import IPv4Interface
from pathlib import Path

from tests.lab import disk, image
from tests.lab.disk import KeepPolicy
from tests.lab.guest import BOOT_TIMEOUT_S, Guest
from tests.lab.qemu import Card
from tests.lab.uml import InstalledGuest, StableUmlGuest, UmlGuest
from tests.machines.machine import Machine
from tests.machines.managed_environment import ManagedEnvironment
from tests.machines.network import Device, Network

DISK_MB = 320  # xfs needs at least 300 MB. The image is sparse.
NODES = ("db-01", "db-02")
ADDRESSES = {
    "db-01": ("10.0.3.4", "10.0.12.4"),
    "db-02": ("10.0.6.4", "10.0.14.4"),
    "db-03": ("10.0.7.4", "10.0.15.4"),
}

_IS_EMULATED = os.environ.get("KAGE_GUESTS") == "emulated"  # QEMU runs the kernel of EC2 instances.
DEFAULT_GUEST = Guest if _IS_EMULATED else UmlGuest
# This guest always has Linux 6.1. It is for tests of md's own behaviour, and for the features and the earlier
# releases that do not support the newest kernel.
STABLE_GUEST = Guest if _IS_EMULATED else StableUmlGuest


def devices(node: str) -> tuple[Device, ...]:
    """Return the network devices of a node of the reference cluster."""
    number = list(ADDRESSES).index(node) + 1
    return tuple(
        Device(f"eth{index}", IPv4Interface(f"{address}/24"), f"02:00:00:00:{number:02x}:{index:02x}")
        for index, address in enumerate(ADDRESSES[node])
    )


def cards(network: Network, node: str, user: int = 0) -> tuple[Card, ...]:
    """Create a tap device owned by `user` for each network device of the node, and return the network
    cards.
    """
    return tuple(Card(device.name, tap, device.mac) for device, tap in network.add_taps(node, user))


class VmLab(ManagedEnvironment):
    """A context manager that provides virtual machines and their network, without agents or AWS.

    The constructor raises `image.LabUnavailableError` if the host cannot run guests.
    """

    def __init__(
        self,
        nodes: tuple[str, ...] = NODES,
        disk_mb: int = DISK_MB,
        root: Path | None = None,
        kind: type[Guest] = Guest,
    ) -> None:
        """Configure the lab. If `root` is given, each node boots from its own copy of that disk image."""
        image.require()
        self.nodes = nodes
        self.directory = Path(tempfile.mkdtemp(prefix="kage-vm-lab-"))
        self.logs = self.directory / "logs"
        self.vpc = Machine("vpc", self.logs)
        self.guests: dict[str, Guest] = {}
        self.network: Network
        self._disk_mb, self._root, self._kind = disk_mb, root, kind
        self._cards: dict[str, tuple[Card, ...]] = {}

    def _build(self) -> None:
        self.vpc.boot()
        self.network = self._create_network()
        for name in self.nodes:
            self.guests[name] = self._guest(name)
            self.network.add(name, self._devices(name))
            self._cards[name] = cards(self.network, name, self.guests[name].user)

    def _guest(self, name: str) -> Guest:
        if self._root is not None:
            return InstalledGuest(name, self.vpc, self.directory, self._root)
        return self._kind(name, self.vpc, self.directory, self._disk_mb)

    def _create_network(self) -> Network:
        """Create the network. A subclass also starts any services that the VPC needs before the guests
        boot.
        """
        return Network(self.vpc, ())

    def _devices(self, node: str) -> tuple[Device, ...]:
        return devices(node)

    def close(self) -> None:
        """Power off all guests and the VPC, and delete the lab's temporary directory."""
        with ExitStack() as cleanup:  # Runs every cleanup step, even if another one raises.
            cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
            cleanup.callback(self.vpc.power_off)
            for guest in self.guests.values():
                cleanup.callback(guest.power_off)

    def start(self, *nodes: str, timeout_s: float = BOOT_TIMEOUT_S) -> None:
        """Boot the given guests (default: all), and wait until they are up and connected to the network."""
        for name in nodes or self.nodes:
            self.guests[name].boot(self._cards[name])
        for name in nodes or self.nodes:
            self.guests[name].wait_up(timeout_s)
            self.network.set_up(self.guests[name])

    def power_cut(self, node: str, keep: KeepPolicy = disk.nothing) -> None:
        """Cut a guest's power. `keep` selects which of its unflushed disk writes survive."""
        self.guests[node].power_cut(keep)

    def reboot(self, node: str) -> None:
        """Reboot a guest without a sync, and wait until it is up. Writes that reached its disks are kept."""
        self.guests[node].restart()
        self.start(node)

    def cut(self, node: str, *device_names: str) -> None:
        """Drop all packets to and from the named devices of a node (default: all of its devices)."""
        self.network.cut(node, *device_names)

    def partition(self, *nodes: str) -> None:
        """Drop all packets between the given nodes. They can still reach the VPC."""
        self.network.partition(*nodes)

    def heal(self, node: str | None = None) -> None:
        """Remove any partition, and the network faults of `node` (default: of all nodes)."""
        self.network.heal(node)

    def disk(self, node: str) -> Path:
        """Return the path of the raw image behind a node's /dev/vda, for inspection from the host."""
        return self.guests[node].data.image
