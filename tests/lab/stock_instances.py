"""Two EC2 instances that boot a stock image, in a VPC with DHCP, DNS, IMDS and a Debian repository.

The lab configures nothing in a running guest: cloud-init and the image's own programs do.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Any

from tests.aws_server import World
from tests.lab import debian
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.disk import Disk
from tests.lab.guest import Guest
from tests.lab.lab import NODES, VmLab
from tests.lab.stock_guest import StockGuest, Volume
from tests.lab.stock_image import ROOT_OFFSET, StockImage
from tests.machines import cloud
from tests.machines.machine import wait_until
from tests.machines.network import METADATA_ADDRESS, Device, Network
from tests.machines.reference import CLIENTS, KAGE, VIRTUAL_ADDRESS, environment
from tests.support.logs import tails

TIMEOUT_S = 2_400.0  # The slowest command, `kage protect` with its test, takes a third of this.
MTU = 9001
DATA_DEVICES = ("/dev/sdf", "/dev/sdg")
REPOSITORY_PORT = 8080
REPOSITORY_URL = f"http://{cloud.ADDRESS}:{REPOSITORY_PORT}"
STAND_INS = {
    "/etc/apt/lab.list": f"deb [trusted=yes] {REPOSITORY_URL}/debian ./\n",
    "/etc/apt/apt.conf.d/90lab": 'Dir::Etc::sourcelist "lab.list";\nDir::Etc::sourceparts "-";\n',
    "/etc/systemd/system.conf.d/aws.conf": f"[Manager]\nDefaultEnvironment=AWS_ENDPOINT_URL={cloud.URL}\n",
    # cloud-init reacts only to a new interface that has one of EC2's drivers.
    "/etc/udev/rules.d/85-lab.rules": 'ENV{ID_NET_DRIVER}=="virtio_net", ENV{ID_NET_DRIVER}="ena"\n',
    # An empty file masks Debian 13's timer, whose job would saturate an emulated guest at the full hour.
    "/etc/systemd/system/apt-listchanges.timer": "",
    "/etc/sudoers.d/lab": 'Defaults env_keep += "AWS_ENDPOINT_URL"\n',
}
# Sends a node's requests for IMDS to its own server in the VPC's namespace.
REDIRECT_TO_IMDS = """
table ip metadata {{
    chain prerouting {{
        type nat hook prerouting priority dstnat;
        iifname "{node}-*" ip daddr {address} tcp dport 80 dnat to {address}:{port}
    }}
}}
"""


class StockInstances(VmLab):
    """Two instances in an account that enforces IAM and is not prepared for a cluster.

    Each has one network interface and two blank volumes of 1 GiB. The VPC serves the directory `published`.
    """

    def __init__(self, stock: StockImage) -> None:
        stock.require()
        super().__init__()
        self.stock = stock
        self.cloud = cloud.Cloud(self.directory / "aws.sock")
        self.published = self.directory / "published"
        self.instances: dict[str, StockGuest] = {}
        self.world: World
        self._stand_ins = dict(STAND_INS)  # The files that are added to each root disk.
        self._interface_counts = dict.fromkeys(NODES, 2)

    def _create_network(self) -> Network:
        network = Network(self.vpc, (cloud.ADDRESS, *CLIENTS))
        self.published.mkdir()
        self.world = self._launch_instances()
        return network

    def _launch_instances(self) -> World:
        """Start fake AWS, and create the instances and their volumes in it."""
        self.cloud.start(self.vpc, "new")
        world = self.cloud.world()
        for node in world.nodes:
            (second,) = self.ec2("describe_network_interfaces", NetworkInterfaceIds=[node.interfaces[1].id])[
                "NetworkInterfaces"
            ]
            self.ec2("detach_network_interface", AttachmentId=second["Attachment"]["AttachmentId"])
            self._interface_counts[node.name] = 1
            for device in DATA_DEVICES:
                volume = self.ec2("create_volume", AvailabilityZone=node.availability_zone, Size=1)
                self.ec2(
                    "attach_volume", VolumeId=volume["VolumeId"], InstanceId=node.instance_id, Device=device
                )
        return world

    def _devices(self, node: str) -> tuple[Device, ...]:
        return tuple(
            Device(interface.device, IPv4Interface(f"{interface.address}/24"), interface.mac)
            for interface in self.world.node(node).interfaces
        )

    def _guest(self, name: str) -> Guest:
        guest = StockGuest(name, self.vpc, self.directory, self.stock.disk)
        guest.instance_id = self.world.node(name).instance_id
        attached = [{"Name": "attachment.instance-id", "Values": [guest.instance_id]}]
        found = self.ec2("describe_volumes", Filters=attached)["Volumes"]
        volumes = {volume["Attachments"][0]["Device"]: volume for volume in found}
        (root,) = volumes.keys() - DATA_DEVICES
        guest.volumes.append(Volume(volumes[root]["VolumeId"], "xvda", guest.data))
        for device in sorted(volumes.keys() - {root}):
            disk = Disk(self.directory / f"{name}.{Path(device).name}.img", volumes[device]["Size"] << 10)
            guest.volumes.append(Volume(volumes[device]["VolumeId"], Path(device).name, disk))
        files = {path: self.directory / Path(path).name for path in self._stand_ins}
        for path, file in files.items():
            file.write_text(self._stand_ins[path])
        debian.copy_into_image(Path(f"{guest.data.image}?offset={ROOT_OFFSET}"), files)
        self.instances[name] = guest
        return guest

    def _build(self) -> None:
        super()._build()
        self.cloud.start_routing()
        self.cloud.route_local_traffic(self.vpc, VIRTUAL_ADDRESS)
        for index, node in enumerate(self.nodes):
            port = cloud.FIRST_METADATA_PORT + index
            rules = REDIRECT_TO_IMDS.format(node=node, address=METADATA_ADDRESS, port=port)
            self.vpc.run("nft", "-f", "-", stdin=rules)
            self._publish_metadata(node)
            for card in self._cards[node]:
                self.vpc.run("ip", "link", "set", card.tap, "mtu", str(MTU))
        self._serve_dhcp_and_dns()
        (self.published / "debian").symlink_to(self.stock.repository)
        server = (sys.executable, "-m", "http.server", "--directory", str(self.published))
        self.vpc.spawn(*server, str(REPOSITORY_PORT), log="repository.log")

    def _serve_dhcp_and_dns(self) -> None:
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--address=/#/"]
        options += ("--leasefile-ro", f"--dhcp-option=option:mtu,{MTU}")
        options += (f"--dhcp-option=option:dns-server,{cloud.ADDRESS}",)
        for node in self.nodes:
            for device in self._devices(node):
                options += (f"--dhcp-range={device.address.network[0]},static,1h",)
                options += (f"--dhcp-host={device.mac},{device.address.ip}",)
        self.vpc.spawn("dnsmasq", *options, log="dnsmasq.log")

    def _publish_metadata(self, node: str) -> None:
        """Make a node's IMDS list the attached interfaces, with the pages that cloud-init reads."""
        instance = self.world.node(node)
        attached = replace(instance, interfaces=instance.interfaces[: self._interface_counts[node]])
        first = attached.interfaces[0]
        name = f"ip-{first.address.replace('.', '-')}.{self.world.region}.compute.internal"
        pages = {"hostname": name, "local-hostname": name, "local-ipv4": first.address, "mac": first.mac}
        for index, device in enumerate(self._devices(node)[: len(attached.interfaces)]):
            directory = f"network/interfaces/macs/{device.mac}"
            pages[f"{directory}/device-number"] = str(index)
            pages[f"{directory}/local-ipv4s"] = str(device.address.ip)
            pages[f"{directory}/mac"] = device.mac
            pages[f"{directory}/subnet-ipv4-cidr-block"] = str(device.address.network)
        self.cloud.change_metadata(
            node,
            instance_id=instance.instance_id,
            interfaces={interface.mac: interface.id for interface in attached.interfaces},
            announced=pages,
        )

    def ec2(self, operation: str, **parameters: Any) -> Any:
        """Call an operation of EC2 with every permission."""
        return self.cloud.call("ec2", operation, **parameters)

    def start(self, *nodes: str, timeout_s: float = TIMEOUT_S) -> None:
        """Boot the given guests (default: all), and wait until cloud-init has finished without an error."""
        guests = [self.guests[name] for name in nodes or self.nodes]
        for guest in guests:
            guest.boot(self._cards[guest.name][: self._interface_counts[guest.name]])
        for guest in guests:
            guest.wait_up(timeout_s)
            script = (
                "until [ -e /run/cloud-init/result.json ]; do sleep 2; done; cat /run/cloud-init/result.json"
            )
            result = guest.shell(script, timeout_s)
            assert '"errors": []' in result, result
            assert "DataSourceEc2" in result, result

    def shut_down(self, *nodes: str) -> None:
        """Begin a clean reboot of the nodes at the same time, and wait until they are off."""

        def shut_down(guest: Guest) -> None:
            with suppress(GuestUnresponsiveError):  # The control server may stop before it responds.
                guest.shell("systemctl --no-block reboot")
            wait_until(lambda: not guest.on, TIMEOUT_S, f"{guest.name} is off")

        with ThreadPoolExecutor() as pool:
            list(pool.map(shut_down, (self.guests[node] for node in nodes)))

    def attach_second_interface(self, node: str) -> None:
        """Attach the second network interface to a running instance."""
        instance = self.world.node(node)
        interface = instance.interfaces[1].id
        self.ec2(
            "attach_network_interface",
            NetworkInterfaceId=interface,
            InstanceId=instance.instance_id,
            DeviceIndex=1,
        )
        self._interface_counts[node] = 2
        self._publish_metadata(node)
        self.instances[node].plug_in(1, self._cards[node][1])

    def workstation_environment(self) -> dict[str, str]:
        """Return the environment of an administrator's shell on the VPC machine."""
        path = f"{Path(KAGE).parent}:/usr/bin:/bin"
        return {**environment(self.nodes[0]), **self.cloud.administrator(), "PATH": path}

    def log_tails(self) -> str:
        """Return the last lines of the lab's logs and of each guest's journal."""
        sections = [tails(self.logs)]
        for name, guest in self.guests.items():
            with suppress(GuestUnresponsiveError, subprocess.TimeoutExpired):
                sections += [f"--- {name}", guest.run("journalctl", "--lines", "150", check=False)]
        return "\n".join(sections)
