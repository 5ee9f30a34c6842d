"""Observes a hierarchy from outside its agents: the processes of its scripts, and a client's connections."""

import time
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from itertools import pairwise

from agent.config.model import Config, ResourceSetup
from agent.core.ids import NodeId
from agent.core.model import Hierarchy
from agent.mock.demo.cluster import MockCluster, Node
from agent.mock.demo.stand_ins import REAL_KITS, SCRIPT_KIT
from agent.mock.hosts.machine import Process
from agent.process.labels import label_for, label_of
from agent.system.processes.programs import PYTHON_MODULE
from recovery_kits.linux.sockets import TcpListener, socket_inodes, tcp_listeners
from recovery_kits.registry import kits


def find_processes(node: Node, tag: str) -> list[int]:
    """Return the host's PIDs of the processes that a resource's scripts have started on a node."""
    label = label_for(node.host.directory / "run", tag)
    return [pid for pid in node.host.everything() if label_of(pid) == label]


def list_scripts(hierarchy: Hierarchy) -> list[str]:
    """Return the tags of the resources that the user's scripts control."""
    return [resource.tag for resource in hierarchy.resources if resource.kit == SCRIPT_KIT]


def find_routed_networks(config: Config, hierarchy: Hierarchy, node: str) -> list[str]:
    """Return the destinations of the routes that must lead to `node` while it runs the hierarchy."""
    return [
        str(network)
        for setup in _find_setups(config, hierarchy, "route")
        for network in kits()["route"].leads(setup.parameters[NodeId(node)])
    ]


def find_address(config: Config, hierarchy: Hierarchy, node: str) -> str | None:
    """Return the first virtual IPv4 address of a hierarchy to which one of its routes leads."""
    networks = [ip_network(text) for text in find_routed_networks(config, hierarchy, node)]
    for setup in _find_setups(config, hierarchy, "ip"):
        for address in kits()["ip"].answers_on(setup.parameters[NodeId(node)]):
            if address.version == 4 and any(address in network for network in networks):
                return str(address)
    return None


def _find_setups(config: Config, hierarchy: Hierarchy, kit: str) -> Iterator[ResourceSetup]:
    return (config.resources[resource.tag] for resource in hierarchy.resources if resource.kit == kit)


def find_listeners(node: Node, hierarchy: Hierarchy) -> list[TcpListener]:
    """Return the listening sockets of the applications of a hierarchy's scripts, lowest port first."""
    pids = [pid for tag in list_scripts(hierarchy) for pid in find_processes(node, tag)]
    inodes = socket_inodes(pids)
    listeners = tcp_listeners(node.host.everything()[0]) if pids else []
    return sorted((item for item in listeners if item.inode in inodes), key=lambda item: item.port)


def accepts(listener: TcpListener, address: str) -> bool:
    """Return whether a socket accepts connections to an IPv4 address."""
    return ip_address(listener.address).is_unspecified or listener.address.removeprefix("::ffff:") == address


def may_have_proxy(hierarchy: Hierarchy) -> bool:
    """Return whether a stand-in could be what serves the clients, in front of the scripts' applications."""
    storage = {"filesystem", "mirror", "ebs", "lvm"}
    return any(resource.kit not in REAL_KITS | storage for resource in hierarchy.resources)


class Probe:
    """The client's connections to a virtual address. The port 0 tests only that a node has the address."""

    def __init__(self, cluster: MockCluster, address: str, port: int) -> None:
        self.port = port
        self.target = f"{address}:{port}" if port else address
        argv = (*PYTHON_MODULE, "agent.mock.hosts.probe", address, str(port))
        self._process: Process = cluster.client.spawn(*argv, log=f"probe-{self.target}.log")

    def stop(self) -> None:
        """End the client's process."""
        self._process.stop()

    def _read_successes(self, since: float) -> list[float]:
        lines = self._process.log.read_text().split("\n")[:-1]  # The last line is incomplete.
        return [at for at in map(float, lines) if at > since]

    def has_succeeded(self, since: float) -> bool:
        """Return whether a connection has succeeded after a monotonic time."""
        return bool(self._read_successes(since))

    def measure_outage(self, since: float) -> float:
        """Return the longest time without a successful connection between a monotonic time and now."""
        times = [since, *self._read_successes(since), time.monotonic()]
        return max(after - before for before, after in pairwise(times))
