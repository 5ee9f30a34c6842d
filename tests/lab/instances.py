"""Two simulated EC2 instances with Debian and a blank data disk each.

Their services and login shells find the AWS test server through systemd's default environment.
"""

import subprocess
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.aws_server import World
from tests.lab import debian
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.guest import Guest
from tests.lab.lab import VmLab
from tests.lab.qemu import Card
from tests.lab.uml import SoftdogGuest
from tests.machines import cloud
from tests.machines.network import Device, Network
from tests.machines.reference import CLIENTS, KAGE, VIRTUAL_ADDRESS, environment
from tests.support.logs import tails

DISK = "/dev/disk/by-id/virtio-vhost_user_blk"


class Instances(VmLab):
    """A context manager that provides two Debian guests and fake AWS, which lists them as EC2 instances."""

    ROOT = debian.DATABASE
    CLOUD_OPTIONS: tuple[str, ...] = ()

    def __init__(self, disk_mb: int, files: dict[str, Path]) -> None:
        """Configure the instances. `files` maps a path in the guests to a host file that is copied there."""
        self.ROOT.require()
        super().__init__(root=self.ROOT.image)
        self.cloud = cloud.Cloud(self.directory / "aws.sock")
        self.world: World
        self._blank_disk_mb, self._files = disk_mb, files

    def _build(self) -> None:
        super()._build()
        for guest in self.guests.values():
            self._prepare_disks(guest)
        self.cloud.start_routing()
        self.cloud.route_local_traffic(self.vpc, VIRTUAL_ADDRESS)

    def _prepare_disks(self, guest: Guest) -> None:
        guest.state.replace(self._blank_disk_mb << 20)
        with TemporaryDirectory() as folder:
            settings = Path(folder) / "aws.conf"
            assignments = " ".join(f"{key}={value}" for key, value in self._environment(guest.name).items())
            settings.write_text(f"[Manager]\nDefaultEnvironment={assignments}\n")
            files = {**self._files, "/etc/systemd/system.conf.d/aws.conf": settings}
            debian.copy_into_image(guest.data.image, files)

    def _environment(self, node: str) -> dict[str, str]:
        return environment(node)

    def launch(self, node: str, offset: int) -> None:
        """Replace a powered-off node with a new instance whose addresses are higher by `offset`, without
        booting it.
        """
        assert not self.guests[node].on
        addresses = [str(interface.address.ip) for interface in self.network.readdress(node, offset)]
        self.world = self.cloud.launch(node, addresses)
        wires = zip(self._cards[node], self._devices(node), strict=True)
        self._cards[node] = tuple(Card(card.device, card.tap, device.mac) for card, device in wires)
        self.guests[node] = self._guest(node)
        self._prepare_disks(self.guests[node])

    def log_tails(self) -> str:
        """Return the last lines of the lab's logs and of each guest's journal."""
        sections = [tails(self.logs)]
        for name, guest in self.guests.items():
            with suppress(GuestUnresponsiveError, subprocess.TimeoutExpired):
                sections += [f"--- {name}", guest.run("journalctl", "--lines", "150", check=False)]
        return "\n".join(sections)

    def _create_network(self) -> Network:
        network = Network(self.vpc, (cloud.ADDRESS, *CLIENTS))
        self.cloud.start(self.vpc, *self.CLOUD_OPTIONS)
        self.world = self.cloud.world()
        return network

    def _devices(self, node: str) -> tuple[Device, ...]:
        found = self.world.node(node).interfaces
        return tuple(
            Device(interface.device, IPv4Interface(f"{interface.address}/24"), interface.mac)
            for interface in found
        )


class NewInstances(Instances):
    """Two bare Debian instances in an account that enforces IAM and is not prepared for a cluster.

    The instances know neither their region nor any credentials, except through IMDS.
    """

    ROOT = debian.BARE
    CLOUD_OPTIONS = ("new",)

    def _guest(self, name: str) -> Guest:
        return SoftdogGuest(name, self.vpc, self.directory, self.ROOT.image)

    def _environment(self, node: str) -> dict[str, str]:
        return {name: value for name, value in environment(node).items() if "ENDPOINT" in name}

    def workstation_environment(self) -> dict[str, str]:
        """Return the environment of an administrator's shell on the VPC machine."""
        path = f"{Path(KAGE).parent}:/usr/bin:/bin"
        return {**environment(self.nodes[0]), **self.cloud.administrator(), "PATH": path}
