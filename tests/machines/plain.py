"""Base class for a cluster of any number of simulated machines on two networks, without AWS or clients."""

import secrets
import shutil
import tempfile
from abc import abstractmethod
from pathlib import Path

from agent.api.client import AgentClient
from tests.machines.machine import POWER_OFF_COMMAND, Machine, wait_until
from tests.machines.managed_environment import ManagedEnvironment
from tests.machines.reference import CONFIG, RUNTIME, agent_argv
from tests.machines.settings import Settings, overlay
from tests.machines.supervisor import SupervisedAgent
from tests.support.reset_guard import PROGRAM

NETWORKS = {"eth0": "10.0.1", "eth1": "10.0.2"}
START_TIMEOUT_S = 300  # Allows for a heavily loaded host.
ENVIRONMENT = {  # Nothing listens on this loopback port, so IMDS requests fail immediately.
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:9",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}


class PlainCluster(ManagedEnvironment):
    """A cluster without AWS whose hierarchies are defined by a subclass.

    Enter it as a context manager, then call `start`.
    """

    def __init__(self, nodes: tuple[str, ...]) -> None:
        self.nodes = nodes
        self.directory = Path(tempfile.mkdtemp(prefix="kage-crowd-"))
        self.logs = self.directory / "logs"
        self.vpc = Machine("vpc", self.logs)
        self.machines = {
            name: Machine(name, self.logs, self.vpc, self.directory / name) for name in self.nodes
        }
        self.agents = {
            name: SupervisedAgent(machine, agent_argv(name), ENVIRONMENT, (*PROGRAM, CONFIG))
            for name, machine in self.machines.items()
        }

    def _build(self) -> None:
        self.vpc.boot()
        lines = [f"link add {device} type bridge\nlink set {device} up\n" for device in NETWORKS]
        self.vpc.run("ip", "-batch", "-", stdin="".join(lines))
        key, config = secrets.token_hex(32) + "\n", overlay("", {**self._base_settings(), **self._settings()})
        for name, machine in self.machines.items():
            disk = self.directory / name
            for subdirectory in ("etc", "state"):
                (disk / subdirectory).mkdir(parents=True)
            (disk / "etc/cluster.toml").write_text(config)
            (disk / "etc/cluster.key").write_text(key)
            (disk / "etc/cluster.key").chmod(0o400)
            machine.boot()
            self._plug_in(name)

    def _address(self, device: str, name: str) -> str:
        return f"{NETWORKS[device]}.{10 + self.nodes.index(name)}"

    def _plug_in(self, name: str) -> None:
        machine = self.machines[name]
        for device in NETWORKS:
            port, pid = f"{name}.{device[-1]}", machine.pid_in_outer()
            self.vpc.run(*f"ip link add {port} type veth peer name {device} netns {pid}".split())
            self.vpc.run(*f"ip link set {port} master {device} up".split())
            machine.run(*f"ip address add {self._address(device, name)}/24 dev {device}".split())
            machine.run("ip", "link", "set", device, "up")

    def _base_settings(self) -> Settings:
        return {
            "cluster.name": "crowd",
            "cluster.key_file": "/mnt/disk/etc/cluster.key",
            "cluster.quorum": "majority",
            "self_fence.command": POWER_OFF_COMMAND,
            **{
                f"comm_path.{device}.{key}": value
                for number, device in enumerate(NETWORKS, 1)
                for key, value in {
                    "priority": number,
                    **{name: self._address(device, name) for name in self.nodes},
                }.items()
            },
        }

    @abstractmethod
    def _settings(self) -> Settings:
        """Return the settings to add to the base configuration, such as hierarchies and pools."""

    @abstractmethod
    def _is_in_service(self) -> bool:
        """Return whether everything that the subclass configures is in service."""

    def start(self) -> None:
        """Start all agents, and wait until everything is in service."""
        for agent in self.agents.values():
            agent.start()
        wait_until(
            self._is_in_service, START_TIMEOUT_S, f"everything is in service; see {self.logs}", interval_s=1
        )

    def api(self, node: str) -> AgentClient:
        """Return a client for the API of the node's agent."""
        return AgentClient(self.machines[node].path(f"{RUNTIME}/agent.sock"), timeout_s=5.0)

    def close(self) -> None:
        """Power off all machines and delete the cluster's temporary directory."""
        for machine in self.machines.values():
            machine.power_off()
        self.vpc.power_off()
        shutil.rmtree(self.directory, ignore_errors=True)
