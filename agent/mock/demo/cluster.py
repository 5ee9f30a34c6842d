"""The running hosts, network and mock account of `kage demo FILE`."""

import os
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.comm import keys
from agent.config.model import Config
from agent.mock.aws.account import API_ADDRESS, Account, Interface
from agent.mock.aws.cloud import Cloud
from agent.mock.demo import stand_ins
from agent.mock.errors import MockError
from agent.mock.hosts.file_view import Mount
from agent.mock.hosts.machine import (
    OPERATION_TIMEOUT_S,
    CommandFailedError,
    Process,
    WaitTimeoutError,
    last_lines,
)
from agent.mock.hosts.network import Device, Network
from agent.mock.hosts.sandbox import DIRECTORY, SHARED, Host, Vpc, find_installation, find_search_path
from agent.system.demo_files import LOG_FILE, POWER_SWITCH
from agent.system.processes.programs import PYTHON_MODULE

POLL_INTERVAL_S = 0.2
START_TIMEOUT_S = 300.0  # This is generous, because a slow host must not fail the demo.
_HOSTS_FILE = Path("/etc/hosts")
_CLOUD = DIRECTORY / ".cloud"


class Node:
    """A host with its agent."""

    def __init__(self, host: Host, switch: int) -> None:
        self.host = host
        self.api = AgentClient(host.logs / "run/agent.sock")
        self.is_powered = False  # The host should be running.
        self.self_fences = 0
        self.agent: Process | None = None
        self.boot_id = ""
        self._switch = switch

    def read_switch(self) -> list[bytes]:
        """Return the unread commands of the power switch. While the host is on, its init reads them."""
        with suppress(BlockingIOError):
            return os.read(self._switch, 65_536).split()
        return []


class MockCluster:
    """The cluster that a configuration describes. Its owner must call `tend` regularly."""

    def __init__(self, config: Config, account: Account, vpc: Vpc, stack: ExitStack) -> None:
        self.config = config
        self.account = account
        self.vpc = vpc
        self.network = Network(vpc, (API_ADDRESS,))
        self.nodes: dict[str, Node] = {}
        self._write_shared_files()
        for number, instance in enumerate(account.instances, 1):
            if instance.name in config.cluster.nodes:
                host = self._add_host(f"n{number}", instance.name, instance.interfaces, stack)
                switch = os.open(host.logs / POWER_SWITCH, os.O_RDWR | os.O_NONBLOCK)
                stack.callback(os.close, switch)
                self.nodes[instance.name] = Node(host, switch)
        self.client = self._add_host("c", ".client", (account.client,), stack)
        self.network.join_shared_subnets()
        self.shared_path(_CLOUD).mkdir()
        self.cloud = Cloud(self.shared_path(_CLOUD))
        self._cloud_process = vpc.spawn(*self.cloud.prepare(account, _CLOUD), log=".cloud.log")

    def _write_shared_files(self) -> None:
        path = self.shared_path
        keys.generate(path(stand_ins.KEY_FILE))
        shutil.copyfile(Path(stand_ins.__file__).with_name(stand_ins.SCRIPT.name), path(stand_ins.SCRIPT))
        path(stand_ins.SCRIPT).chmod(0o755)
        path(stand_ins.RECORDS).touch()
        path(stand_ins.NOTIFICATIONS).touch()
        names = [f"{node.interfaces[0].address.ip} {node.name}\n" for node in self.account.instances]
        path(SHARED / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))

    def _add_host(self, name: str, hostname: str, interfaces: Sequence[Interface], stack: ExitStack) -> Host:
        mount_points = stand_ins.find_mount_points(self.config, hostname)
        for volume in mount_points.values():
            self.shared_path(volume).mkdir(parents=True, exist_ok=True)
        files: dict[Path, Mount] = {_HOSTS_FILE: ("--ro-bind", str(SHARED / "hosts"))}
        host = Host(name, hostname, self.vpc, mount_points=mount_points, files=files)
        stack.callback(host.power_off)
        devices = (Device(item.device, item.address, item.mac, item.gateway) for item in interfaces)
        self.network.add(name, tuple(devices))
        return host

    def shared_path(self, path: Path) -> Path:
        """Translate the path of one of the demo's files on the hosts to its path for this process."""
        return self.vpc.logs / path.relative_to(DIRECTORY)

    def start(self) -> None:
        """Boot all hosts, and wait until the agents respond."""
        self.client.boot()
        self.network.plug_in(self.client)
        text = stand_ins.derive_text(self.config)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self.cloud.is_ready():
            self._require_cloud()
            if time.monotonic() > deadline:
                raise MockError(f"the mock account did not start within {START_TIMEOUT_S:.0f} s")
            time.sleep(POLL_INTERVAL_S)
        for node in self.nodes.values():
            (node.host.logs / "cluster.toml").write_text(text, encoding="utf-8")
            self.power_on(node)
        self.wait_for("the agents respond", lambda: all(node.api.status() for node in self.nodes.values()))

    def power_on(self, node: Node) -> None:
        """Boot a node, and start its agent."""
        node.host.power_off()
        node.read_switch()
        for name in ("run", "run-console"):
            with suppress(FileNotFoundError):
                shutil.rmtree(node.host.logs / name)
        node.host.boot()
        self.network.plug_in(node.host)
        self.cloud.set_power(node.host.hostname, is_on=True)
        node.is_powered = True
        node.boot_id = str(uuid.uuid4())
        self._start_agent(node)

    def power_off(self, node: Node) -> None:
        """Kill all processes of a node."""
        node.is_powered = False
        node.host.power_off()
        self.cloud.set_power(node.host.hostname, is_on=False)

    def _start_agent(self, node: Node) -> None:
        argv = (*PYTHON_MODULE, "agent.mock.hosts.confined_agent", str(node.host.directory), node.boot_id)
        node.agent = node.host.spawn(*argv, log=LOG_FILE, env=self.account.environment())

    def tend(self) -> None:
        """Act as the hypervisor and as systemd. Raise MockError if an agent or the account has failed."""
        self._require_cloud()
        states = self.cloud.states()
        for name, node in self.nodes.items():
            if states[name] == "stopping":
                self.power_off(node)
            elif not node.is_powered:
                if states[name] == "pending" or b"on" in node.read_switch():
                    self.power_on(node)
            elif not node.host.on:
                if node.host.wants_reboot:
                    node.self_fences += 1
                    self.power_on(node)
                else:
                    self.power_off(node)
            elif node.agent is not None and not node.agent.running:
                self._restart_agent(node, node.agent)

    def _restart_agent(self, node: Node, agent: Process) -> None:
        code = agent.wait(OPERATION_TIMEOUT_S)
        if code == 0:
            self._start_agent(node)
        elif code > 0 and node.host.is_alive:
            log = last_lines(agent.log.read_bytes())
            raise MockError(f"the agent of {node.host.hostname} has exited. Its log ends with:\n{log}")

    def _require_cloud(self) -> None:
        if not self._cloud_process.running:
            log = last_lines(self._cloud_process.log.read_bytes())
            raise MockError(f"the mock account has stopped. Its log ends with:\n{log}")

    def wait_for[T](self, description: str, poll: Callable[[], T | None]) -> T:
        """Call `poll` until its result is true, and return the result. An agent may be down meanwhile."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self.tend()
            with suppress(ApiError):
                if result := poll():
                    return result
            time.sleep(POLL_INTERVAL_S)
        raise MockError(f"timed out after {START_TIMEOUT_S:.0f} s waiting until {description}")


@contextmanager
def running_cluster(config: Config, account: Account) -> Iterator[MockCluster]:
    """Start the cluster of a configuration, and end all its processes when the block is left."""
    programs = list(stand_ins.find_programs(config))
    directories = [path.parent for program in programs for path in (program, program.resolve())]
    vpc = Vpc([Path.cwd(), *directories, *find_installation(), *find_search_path()])
    with ExitStack() as stack:
        stack.callback(vpc.power_off)
        try:
            vpc.boot()
            cluster = MockCluster(config, account, vpc, stack)
            cluster.start()
        except CommandFailedError as error:
            raise MockError(
                f"this host cannot isolate the nodes: {error.output.strip()}",
                "permit user namespaces: on Ubuntu, run `sudo sysctl "
                "kernel.apparmor_restrict_unprivileged_userns=0`; start a container with --privileged",
            ) from error
        try:
            yield cluster
        except (CommandFailedError, WaitTimeoutError) as error:
            raise MockError(f"cannot control a host of the demo: {error}") from error
