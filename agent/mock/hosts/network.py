"""The subnets of the simulated VPC: one bridge per network device of each machine, with routing between them.

Faults are nftables rules on the VPC's side of a link, so a node still sees its carrier up, as on EC2. Every
change replaces the whole rule set atomically, so the rules always match `Network.faults`. Faults never affect
IMDS, because on EC2 the hypervisor serves it.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface
from itertools import permutations
from typing import Literal, Protocol

from agent.mock.aws.account import METADATA_ADDRESS
from agent.mock.hosts.machine import BaseMachine


class Shell(Protocol):
    """A namespace machine or a virtual machine, on which commands can run."""

    name: str

    def run(self, *argv: str, stdin: str = "") -> str:
        """Run a command, and return its standard output."""


@dataclass(frozen=True)
class Device:
    """A network device of a simulated machine."""

    name: str  # "eth0"
    address: IPv4Interface  # 10.0.3.4/24
    mac: str
    router: IPv4Interface | None = None  # The gateway, unless that is the first address of the subnet.

    @property
    def gateway(self) -> IPv4Interface:
        """Return the gateway address, which is the VPC's address on this device's subnet."""
        network = self.address.network
        return self.router or IPv4Interface(f"{network[1]}/{network.prefixlen}")


@dataclass(frozen=True)
class Fault:
    """Packet loss on one network device: for packets sent by the machine ("from"), to it ("to"), or both."""

    machine: str
    device: str
    direction: Literal["from", "to", "both"] = "both"
    loss_percent: float = 100.0


class Network:
    """The network of a booted VPC machine: its subnets, the attached devices, and the injected faults."""

    def __init__(self, vpc: BaseMachine, local_addresses: tuple[str, ...]) -> None:
        """Enable routing in `vpc` and assign it `local_addresses`, such as the source addresses of the
        clients.
        """
        self._vpc = vpc
        self._devices: dict[str, tuple[Device, ...]] = {}
        self._partitioned: tuple[str, ...] = ()
        _configure(vpc, {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0})
        _ip(vpc, *(f"address add {address}/32 dev lo" for address in (*local_addresses, METADATA_ADDRESS)))
        self.set_faults()

    def add(self, machine: str, devices: tuple[Device, ...]) -> None:
        """Register the devices of the named machine, and create a subnet (a bridge) for each."""
        self._devices[machine] = devices
        for device in devices:
            subnet = _subnet(machine, device.name)
            _ip(
                self._vpc,
                f"link add {subnet} type bridge",
                f"address add {device.gateway} dev {subnet}",
                f"link set {subnet} up",
            )

    def join_shared_subnets(self) -> None:
        """Connect the devices that have addresses in the same subnet, although each has its own bridge.

        As on EC2, the VPC responds to ARP requests for the other devices, and routes the packets to them.
        """
        bridges = {
            _subnet(name, device.name): device for name, own in self._devices.items() for device in own
        }
        sizes = Counter(device.gateway for device in bridges.values())
        for bridge, device in bridges.items():
            if sizes[device.gateway] > 1:
                _ip(self._vpc, f"route add {device.address.ip} dev {bridge}")
                _configure(self._vpc, {f"conf/{bridge}/proxy_arp": 1, f"neigh/{bridge}/proxy_delay": 0})

    def plug_in(self, machine: BaseMachine) -> None:
        """Connect a freshly booted machine to its subnets with veth pairs, and configure its addresses."""
        pid = machine.pid_in_outer()
        for device in self._devices[machine.name]:
            subnet = _subnet(machine.name, device.name)
            port = _port(subnet)
            # After a power cut, the kernel removes the old veth pair asynchronously, so it may still exist.
            self._vpc.run("ip", "link", "delete", port, check=False)
            _ip(
                self._vpc,
                f"link add {port} type veth peer name {device.name} address {device.mac} netns {pid}",
                f"link set {port} master {subnet} up",
            )
        self.set_up(machine)

    def add_taps(self, machine: str, user: int = 0) -> tuple[tuple[Device, str], ...]:
        """Create a tap device owned by `user` for each device of a virtual machine; return (device, tap name)
        pairs.
        """
        for device in self._devices[machine]:
            subnet = _subnet(machine, device.name)
            port = _port(subnet)
            _ip(self._vpc, f"tuntap add {port} mode tap user {user}", f"link set {port} master {subnet} up")
        return tuple((device, _port(_subnet(machine, device.name))) for device in self._devices[machine])

    def set_up(self, machine: Shell) -> None:
        """Assign addresses and routes to the devices of a connected machine. The first device is the default
        route.

        Packets from a device's address leave through that device, as with the policy routing of
        ec2-net-utils.
        """
        _configure(machine, {"conf/all/rp_filter": 0, "conf/default/rp_filter": 0})
        for table, device in enumerate(self._devices[machine.name], start=1):
            gateway = f"via {device.gateway.ip} dev {device.name}"
            _ip(
                machine,
                f"link set {device.name} up",
                f"address add {device.address} dev {device.name}",
                f"route add default {gateway} metric {table}",
                f"route add default {gateway} table {table}",
                f"rule add from {device.address.ip} lookup {table}",
            )

    def readdress(self, machine: str, offset: int) -> tuple[Device, ...]:
        """Add `offset` to each address of the named machine, effective from its next boot. Return its new
        devices.
        """
        self._devices[machine] = tuple(
            replace(
                device,
                address=IPv4Interface(f"{device.address.ip + offset}/{device.address.network.prefixlen}"),
            )
            for device in self._devices[machine]
        )
        return self._devices[machine]

    @contextmanager
    def readdressed(self, machine: str, offset: int) -> Iterator[None]:
        """Add `offset` to each address of the named machine for the duration of the `with` block."""
        self.readdress(machine, offset)
        try:
            yield
        finally:
            self.readdress(machine, -offset)

    @property
    def faults(self) -> tuple[Fault, ...]:
        """Return the currently injected packet-loss faults."""
        return self._faults

    def set_faults(self, *faults: Fault) -> None:
        """Replace all packet-loss faults with `faults`. A partition between machines stays in place."""
        rules = ["table inet faults {}", "delete table inet faults", "table inet faults {"]
        rules += _chain(
            "prerouting", "iifname", "daddr", [fault for fault in faults if fault.direction != "to"]
        )
        rules += _chain(
            "postrouting", "oifname", "saddr", [fault for fault in faults if fault.direction != "from"]
        )
        rules += self._partition_rules()
        self._vpc.run("nft", "-f", "-", stdin="\n".join([*rules, "}", ""]))
        self._faults = faults

    def _partition_rules(self) -> list[str]:
        pairs = permutations(self._partitioned, 2)
        drops = [f'iifname "{one}-*" oifname "{other}-*" drop' for one, other in pairs]
        return ["chain forward { type filter hook forward priority -300; policy accept;", *drops, "}"]

    def add_faults(self, *faults: Fault) -> None:
        """Inject `faults` in addition to the current packet-loss faults."""
        self.set_faults(*self.faults, *faults)

    def cut(self, machine: str, *devices: str) -> None:
        """Drop all packets to and from the named devices of a machine (default: all of its devices)."""
        names = devices or tuple(device.name for device in self._devices[machine])
        self.add_faults(*(Fault(machine, name) for name in names))

    def partition(self, *machines: str) -> None:
        """Drop all packets between the given machines. Their traffic to other destinations is unaffected."""
        self._partitioned = machines
        self.set_faults(*self.faults)

    def heal(self, machine: str | None = None) -> None:
        """Remove any partition, and the packet-loss faults of `machine` (default: of all machines)."""
        self._partitioned = ()
        self.set_faults(*(fault for fault in self.faults if machine not in (None, fault.machine)))


def _subnet(machine: str, device: str) -> str:
    return f"{machine}-{device}"


def _port(subnet: str) -> str:
    return f"{subnet}.p"


def _chain(hook: str, device_key: str, metadata_key: str, faults: list[Fault]) -> list[str]:
    rules = []
    for fault in faults:
        per_mille = round(fault.loss_percent * 10)
        sometimes = "" if per_mille >= 1000 else f"numgen random mod 1000 < {per_mille} "
        rules.append(f'{device_key} "{_subnet(fault.machine, fault.device)}" {sometimes}drop')
    head = f"chain {hook} {{ type filter hook {hook} priority -300; policy accept;"
    return [head, f"ip {metadata_key} {METADATA_ADDRESS} accept", *rules, "}"]


def _ip(machine: Shell, *commands: str) -> None:
    machine.run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")


def _configure(machine: Shell, settings: Mapping[str, int]) -> None:
    script = "".join(f"echo {value} > /proc/sys/net/ipv4/{key}\n" for key, value in settings.items())
    machine.run("sh", "-ec", script)
