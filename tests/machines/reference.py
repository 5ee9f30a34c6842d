"""The reference cluster for tests: two nodes (db-01, db-02) with agents, a VPC, fake AWS and a client.

Subclasses decide whether the nodes are namespaces or virtual machines. The configuration is examples/garoon
with the overrides in `SETTINGS` and any that a test adds. Every lab has its own network and directory, so
labs can run in parallel.
"""

import json
import secrets
import shutil
import sys
import tempfile
from abc import abstractmethod
from collections.abc import Callable
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Any

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import EventView, HierarchyView, StatusReport, TimelineReport
from tests.aws_server import REGION, World
from tests.machines import cloud, machine
from tests.machines.client import WRITE_INTERVAL_S, Client
from tests.machines.logs import tails
from tests.machines.machine import PROJECT, Machine, Process
from tests.machines.managed_environment import ManagedEnvironment
from tests.machines.network import Device, Network
from tests.machines.protocols import MachineLike
from tests.machines.settings import Settings, overlay
from tests.machines.supervisor import SupervisedAgent
from tests.released.checkout import release_environment
from tests.support.reset_guard import PROGRAM

EXAMPLE = PROJECT / "examples/garoon"
NODES = ("db-01", "db-02")
HIERARCHY = "groupware"
VIRTUAL_ADDRESS, PORT = "10.1.0.10", 3770
CLIENTS = ("10.0.1.10", "10.0.4.10")  # One in each application subnet.
KAGE = str(Path(sys.executable).with_name("kage"))
CONFIG = "/mnt/disk/etc/cluster.toml"  # Everything under /mnt/disk is on the node's persistent disk.
STATE = "/mnt/disk/state"
RUNTIME = "/run/kagemusha"

RESOURCE = f"hierarchy.{HIERARCHY}.resource"
UNVERIFIED_PATHS = f"hierarchy.{HIERARCHY}.unverified_paths"
WITHOUT_QUORUM: Settings = {"cluster.quorum": "none", "arbiter": None}
# An NFS server needs its own kernel and a root that it can export; see tests/lab/test_exports.py.
NO_NFS: Settings = {f"{RESOURCE}.nfs-dir1": None, f"{RESOURCE}.ip-vip.depends_on": ("cyss_cbgrn",)}
NO_LINK: Settings = {f"{RESOURCE}.link-clients": None}  # The examples' targets are in a real region.
# Overrides that make the example's configuration run in the lab.
SETTINGS: Settings = {
    "cluster.key_file": "/mnt/disk/etc/cluster.key",
    "self_fence.command": machine.POWER_OFF_COMMAND,
    # A watchdog device would reset the host, whose kernel the nodes share. The guardian still runs.
    "watchdog": None,
    f"{RESOURCE}.fs-dir1.device": "/mnt/disk/DIR1",
    f"{RESOURCE}.fs-dir1.type": "none",
    f"{RESOURCE}.fs-dir1.options": "bind",
    f"{RESOURCE}.fs-dir1.depends_on": (),
    f"{RESOURCE}.mirror-dir1": None,  # A mirror needs one kernel per node; see tests/lab.
    UNVERIFIED_PATHS: ("/mnt/DIR1",),  # Each node has its own directory instead of the mirror.
}


class ReferenceCluster[M: MachineLike](ManagedEnvironment):
    """A context manager that runs the two-node reference cluster, with its VPC and fake AWS, on the local
    host.
    """

    POLL_INTERVAL_S = 0.02  # Used by `wait_until`.
    CLIENT_INTERVAL_S = WRITE_INTERVAL_S  # Used by the client from `start_client`.
    PRE_START_CHECK: tuple[str, ...] = (*PROGRAM, CONFIG)  # Verifies that the agent cannot reset the host.
    SUPERVISOR_CLASS = SupervisedAgent

    def __init__(self, settings: Settings | None = None) -> None:
        self.nodes = NODES
        self.directory = Path(tempfile.mkdtemp(prefix="kage-lab-"))
        self.logs = self.directory / "logs"
        self.vpc = Machine("vpc", self.logs)
        self.machines: dict[str, M] = {name: self._create_machine(name) for name in NODES}
        self.agents = {name: self._create_agent(name) for name in NODES}
        self.cloud = cloud.Cloud(self.directory / "aws.sock")
        self._settings = dict(settings or {})
        self._final_log_tails = ""
        self.world: World
        self.network: Network
        self._server: Process

    def _build(self) -> None:
        self.vpc.boot()
        self.network = Network(self.vpc, (cloud.ADDRESS, *CLIENTS))
        self.world = self._provision_aws()
        for node in self.world.nodes:
            devices = (
                Device(interface.device, IPv4Interface(f"{interface.address}/24"), interface.mac)
                for interface in node.interfaces
            )
            self.network.add(node.name, tuple(devices))
        self.cloud.start_routing()
        self._prepare()

    def _prepare(self) -> None:
        """Write the cluster key and the configuration to the nodes' disks before their first boot."""
        self._distribute_key()
        self.configure({})

    def reset(self, settings: Settings) -> None:
        """Reset the lab for a new cluster: power off the nodes, empty their disks, and reset the network and
        AWS.

        This takes a third of the CPU time of a new lab, most of which goes into starting the fake AWS
        process.
        """
        for node_machine in self.machines.values():
            node_machine.power_off()
        self.vpc.stop_spawned(keep=self._server)
        for name in NODES:
            shutil.rmtree(self.directory / name, ignore_errors=True)
            for log in self.logs.glob(f"{name}.*"):
                log.unlink()
        self.machines = {name: self._create_machine(name) for name in NODES}
        self.agents = {name: self._create_agent(name) for name in NODES}
        self.network.heal()
        self.cloud.reset_resources()
        self._settings = dict(settings)
        self._prepare()

    def _provision_aws(self) -> World:
        """Start fake AWS with the resources that the cluster needs, and return their ids."""
        self._start_cloud()
        return self.cloud.world()

    def _start_cloud(self, *options: str) -> None:
        self._server = self.cloud.start(self.vpc, *options)

    def _distribute_key(self) -> None:
        key = secrets.token_hex(32) + "\n"
        for name in NODES:
            self._write_file(name, "etc/cluster.key", key, 0o400)

    def close(self) -> None:
        """Power off all machines and delete the lab's temporary directory."""
        for node_machine in self.machines.values():
            node_machine.power_off()
        self.vpc.power_off()
        self._final_log_tails = tails(self.logs)
        shutil.rmtree(self.directory, ignore_errors=True)

    def _create_agent(self, name: str, **env: str) -> SupervisedAgent:
        """Create the supervisor for a node's agent without starting it. `env` extends the agent's
        environment.
        """
        # PYTHONPATH selects another release, which cannot be forked from the preloaded code.
        kind = SupervisedAgent if "PYTHONPATH" in env else self.SUPERVISOR_CLASS
        return kind(self.machines[name], agent_argv(name), environment(name) | env, self.PRE_START_CHECK)

    # Machine-specific operations

    @abstractmethod
    def _create_machine(self, name: str) -> M:
        """Create the machine for a node, powered off and with an empty disk."""

    @abstractmethod
    def _write_file(self, node: str, path: str, text: str, mode: int) -> None:
        """Atomically create or replace a file on the node's persistent disk. The node may be powered off."""

    @abstractmethod
    def boot(self, *nodes: str) -> None:
        """Power on the given nodes (default: all) and connect them to the network, without starting
        agents.
        """

    @abstractmethod
    def api(self, node: str) -> AgentClient:
        """Return an API client for the node's agent. It starts no process, so polling is cheap."""

    # Processes

    def start(self, *nodes: str) -> None:
        """Boot the given nodes (default: all) and start their agents."""
        self.boot(*nodes)
        for name in nodes or NODES:
            self.agents[name].start()

    def install(self, node: str, release: str | None, **env: str) -> None:
        """Stop the node's agent, and select the version that it runs from its next start.

        `release` is the commit of a released version, or None for the working tree. The protection against
        resetting the host lies in the machine and its configuration file, so it applies to every version.
        `env` extends the agent's environment.
        """
        self.agents[node].stop()
        self.agents[node] = self._create_agent(
            node, **(release_environment(release) if release else {}), **env
        )

    def power_off(self, node: str) -> None:
        """Simulate a power cut of the node, which kills all its processes and removes its links."""
        self.machines[node].power_off()

    def processes(self) -> list[int]:
        """Return the host pids of all processes in the lab."""
        machines: list[MachineLike] = [self.vpc, *self.machines.values()]
        return [pid for lab_machine in machines for pid in lab_machine.everything()]

    def start_client(self) -> Client:
        """Start a client that writes through the virtual IP address until it is stopped or the lab closes."""
        return Client(self.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS, self.CLIENT_INTERVAL_S)

    # Configuration

    def configure(self, changes: Settings, *nodes: str) -> None:
        """Add `changes` to the earlier overrides, and write cluster.toml on the given nodes (default:
        all).
        """
        self._settings.update(changes)
        text = self._base_config().replace("/opt/kagemusha/scripts", str(EXAMPLE / "scripts"))
        self.write_config(overlay(text, SETTINGS, self._settings), *nodes)

    def _base_config(self) -> str:
        """Return the text of the cluster.toml to which the overrides apply, with this lab's route table
        ids.
        """
        tables = {f"{RESOURCE}.route-vip.route_tables": self.world.route_tables}
        # Tests, benchmarks and the demo use the default timing unless they select another.
        settings: Settings = {"cluster.preset": "balanced"}
        return overlay((EXAMPLE / "cluster.toml").read_text(), tables, settings, NO_NFS, NO_LINK)

    def write_config(self, text: str, *nodes: str) -> None:
        """Write `text` verbatim as cluster.toml on the given nodes (default: all)."""
        for name in nodes or NODES:
            self._write_file(name, "etc/cluster.toml", text, 0o644)

    # Agent queries

    def kage(self, node: str, *arguments: str) -> Any:
        """Run `kage … --json` on a node and return the decoded output. Raise CommandFailedError if it
        fails.
        """
        argv = (KAGE, "--socket", f"{RUNTIME}/agent.sock", *arguments, "--json")
        return json.loads(self.machines[node].run(*argv, env=environment(node)))

    def kage_text(self, node: str, *arguments: str, timeout_s: float = 60.0) -> str:
        """Run `kage` on a node and return its human-readable output."""
        argv = (KAGE, "--socket", f"{RUNTIME}/agent.sock", *arguments)
        return self.machines[node].run(*argv, env=environment(node), timeout_s=timeout_s)

    def status(self, node: str) -> StatusReport:
        """Return the cluster status as the node reports it. Raise `Unreachable` if its agent does not
        respond.
        """
        return self.api(node).status()

    def hierarchy(self, node: str, name: str = HIERARCHY) -> HierarchyView:
        """Return the status of one hierarchy as the node reports it."""
        return next(view for view in self.status(node).hierarchies if view.name == name)

    def state(self, tag: str, on: str, seen_by: str | None = None) -> str:
        """Return the state (such as "ISP") of a resource on node `on`, as reported by `seen_by`
        (default: `on`).
        """
        for hierarchy in self.status(seen_by or on).hierarchies:
            for resource in hierarchy.resources:
                if resource.tag == tag:
                    return resource.nodes[on].state
        raise KeyError(tag)

    def events(self, node: str, kind: str = "", limit: int = 1000) -> list[EventView]:
        """Return the node's most recent events, oldest first, optionally filtered by `kind`."""
        return [event for event in self.api(node).events(limit) if kind in ("", event.kind)]

    def timelines(self, node: str, limit: int = 20) -> list[TimelineReport]:
        """Return the node's most recent timeline reports, newest first."""
        return self.api(node).timelines(limit)

    def in_service(self, node: str, hierarchy: str = HIERARCHY) -> bool:
        """Return whether the node reports that every resource of the hierarchy is in service on it."""
        try:
            view = self.hierarchy(node, hierarchy)
        except ApiError:
            return False
        states = {resource.nodes[node].state for resource in view.resources}
        return view.nodes[node].phase == "running" and states <= {"ISP", "ISU"}

    def wait_until(self, condition: Callable[[], object], timeout_s: float, description: str) -> None:
        """Poll `condition` until it is true, treating API errors as false.

        On timeout, raise WaitTimeoutError with the most recent events of both nodes.
        """

        try:
            machine.wait_until(false_on_api_error(condition), timeout_s, description, self.POLL_INTERVAL_S)
        except machine.WaitTimeoutError as exc:
            raise machine.WaitTimeoutError(
                f"{exc}; {'; '.join(self._recent_events(node) for node in NODES)}"
            ) from None

    def wait_in_service(self, node: str, timeout_s: float = 30.0, hierarchy: str = HIERARCHY) -> None:
        """Wait until every resource of the hierarchy is in service on the node."""
        self.wait_until(
            lambda: self.in_service(node, hierarchy), timeout_s, f"{hierarchy} in service on {node}"
        )

    def begin_on(self, node: str, hierarchy: str = HIERARCHY) -> None:
        """Wait until the hierarchy is in service, and switch it over to `node` if it started elsewhere.

        On a busy host the preferred node can stall during startup, so that the other node starts the
        hierarchy.
        """

        def may_move() -> bool:
            """Return whether both nodes see the target as eligible; the owner decides by its own view."""
            views = [self.hierarchy(observer, hierarchy) for observer in NODES]
            return all(view.owner is not None and view.nodes[node].eligible for view in views)

        self.wait_until(
            lambda: any(self.in_service(candidate, hierarchy) for candidate in NODES),
            60,
            f"{hierarchy} in service",
        )
        if not self.in_service(node, hierarchy):
            self.wait_until(may_move, 30, f"{node} may run {hierarchy}")
            self.kage(node, "in-service", hierarchy, "--node", node)
            self.wait_in_service(node, hierarchy=hierarchy)

    def _recent_events(self, node: str) -> str:
        """Return the node's last five events, or the API error, as one line."""
        try:
            summaries = [f"{event.kind} {event.text}" for event in self.events(node, limit=5)]
        except ApiError as exc:
            return f"{node}: {exc}"
        return f"{node}: {' | '.join(summaries)}"

    def log_tails(self) -> str:
        """Return the last lines of all the lab's logs, for failure reports, even after `close`."""
        return self._final_log_tails or tails(self.logs)


def false_on_api_error(condition: Callable[[], object]) -> Callable[[], object]:
    """Wrap `condition` so that it returns False instead of raising ApiError, as when an agent is not up
    yet.
    """

    def holds() -> object:
        try:
            return condition()
        except ApiError:
            return False

    return holds


def agent_argv(node: str) -> tuple[str, ...]:
    """Return the command line that starts the node's agent."""
    directories = ("--state-dir", STATE, "--runtime-dir", RUNTIME)
    return (KAGE, "agent", "--config", CONFIG, "--node", node, *directories)


def environment(node: str) -> dict[str, str]:
    """Return environment variables that direct all of a node's AWS calls to the test server.

    Each node has its own access key, so that a fault rule can match the calls of a single node.
    """
    return {
        "AWS_ENDPOINT_URL": cloud.URL,
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": cloud.metadata_url(NODES.index(node)),
        "AWS_ACCESS_KEY_ID": f"AKIA{node.upper()}",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DEFAULT_REGION": REGION,
        "AWS_CONFIG_FILE": "/dev/null",
        "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    }
