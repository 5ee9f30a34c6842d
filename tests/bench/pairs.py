"""Two-node clusters with a virtual IP address and an application, for comparing cluster managers.

The lab's nodes get a third network, which the client uses. Two instances of the demo's database engine listen
on it. One always runs on both nodes, so it shows which node has the address. The other is the protected
application.
"""

import os
import signal
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.machines.client import Client, now_s
from tests.machines.lab import EXAMPLE, HIERARCHY, NODES, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.machine import wait_until
from tests.machines.settings import Settings

ADDRESS, DEVICE, CLIENT = f"{VIRTUAL_ADDRESS}/24", "eth2", "10.1.0.1"
ADDRESS_PORT, APPLICATION_PORT = 3771, 3770
# The application's control script, used by the `generic` kit, by keepalived and as an LSB init script.
APPLICATION = "/mnt/disk/application"
ENGINE = f"python3 -BES {EXAMPLE}/apps/cyde.py start"
PID_FILE = Path("/run/application")  # The application's pid file.
HARNESS_PROCESSES = {
    "python3",
    "sh",
}  # Processes of the benchmark itself: the engines and the substitute for systemd.
STABLE_S, TIMEOUT_S = 0.5, 60.0
TICKS_PER_S, PAGE_BYTES = os.sysconf("SC_CLK_TCK"), os.sysconf("SC_PAGE_SIZE")


def application_script(port: int, pid_file: Path) -> str:
    """Return a shell script that starts, stops and checks the application, whose pid is stored in
    `pid_file`.
    """
    return f"""#!/bin/sh
alive() {{ read -r pid <{pid_file} && kill -0 "$pid"; }} 2>/dev/null
case ${{KAGE_ACTION:-$1}} in
restore | recover | start) alive || {ENGINE} {port} {pid_file}.data {pid_file} ;;
remove | stop)
    ! alive || kill "$pid"
    while alive; do sleep 0.01; done ;;
*) alive || exit 3 ;;
esac
"""


def protected_resources(check_interval: str | None) -> Settings:
    """Return Kagemusha's resource settings for the virtual IP address and the application that depends on
    it.
    """
    application = {
        "kit": "generic",
        "id": "application",
        "depends_on": ["address"],
        "max_recoveries": 1_000,  # The benchmark kills the application more often than the default allows.
        **dict.fromkeys(("restore", "remove", "quick_check", "recover"), APPLICATION),
        **({"check_interval": check_interval} if check_interval else {}),
    }
    address = {"kit": "ip", "address": ADDRESS, "device": DEVICE, "announce": True}
    return {"address": address, "application": application}


class Pair(ClusterLab):
    """Base class for a two-node cluster under one cluster manager. `name` and `setting` label its results."""

    def __init__(self, name: str, setting: str, settings: Settings | None = None) -> None:
        super().__init__(settings)
        self.title = f"{name}, {setting}"

    # Operations that each cluster manager implements differently

    @abstractmethod
    def start_daemons(self, node: str) -> None:
        """Start the cluster manager's daemons on a node that has just booted."""

    @abstractmethod
    def is_ready_for_takeover(self, active: str, standby: str) -> bool:
        """Return whether the standby could take over immediately."""

    @abstractmethod
    def move(self, active: str, standby: str) -> None:
        """Switch the address and the application over from the active node to the standby."""

    def reset_node(self, node: str) -> None:
        """Make a running node eligible again after a switchover or after its application was killed."""

    # Operations that all cluster managers share

    def _build(self) -> None:
        super()._build()
        self.vpc.run("ip", "link", "add", "lan", "type", "bridge")
        self.vpc.run("ip", "address", "add", f"{CLIENT}/24", "dev", "lan")
        self.vpc.run("ip", "link", "set", "lan", "up")

    def start(self, *nodes: str) -> None:
        """Boot the nodes, attach them to the client's network, and start the always-on engine and the cluster
        manager.
        """
        self.boot(*nodes)
        for number, name in enumerate(NODES, start=11):
            if name in (nodes or NODES):
                node, port = self.machines[name], f"{name}-lan"
                self.vpc.run("ip", "link", "delete", port, check=False)
                wire = f"{port} type veth peer name {DEVICE} netns {node.pid_in_outer()}"
                self.vpc.run("sh", "-ec", f"ip link add {wire}; ip link set {port} master lan up")
                node.run(
                    "sh", "-ec", f"ip address add 10.1.0.{number}/24 dev {DEVICE}; ip link set {DEVICE} up"
                )
                node.run("sh", "-ec", f"{ENGINE} {ADDRESS_PORT} /run/address.data /run/address")
                self._write_file(name, "application", application_script(APPLICATION_PORT, PID_FILE), 0o755)
                self.start_daemons(name)

    def power_cycle(self, node: str) -> None:
        """Power off `node` and start it again."""
        self.power_off(node)
        self.start(node)

    def roles(self) -> tuple[str, str]:
        """Wait until the cluster is healthy, and return the active node and the standby.

        A node that has self-fenced is restarted.
        """
        found = list[tuple[str, str]]()

        def settled() -> bool:
            for node in NODES:
                if not self.machines[node].on:
                    print(f"    {self.title}: {node} self-fenced; restarting it", flush=True)
                    self.power_cycle(node)
            found[:] = [order for order in (NODES, NODES[::-1]) if self.has_address(order[0])]
            return len(found) == 1 and self.is_ready_for_takeover(*found[0])

        self.wait_until(settled, 2 * TIMEOUT_S, f"{self.title}: both nodes are healthy")
        return found[0]

    def has_address(self, node: str) -> bool:
        """Return whether the virtual IP address is configured on `node`, even if the node has failed."""
        output = self.machines[node].run("ip", "address", "show", "dev", DEVICE, check=False)
        return VIRTUAL_ADDRESS in output

    def cut_off(self, active: str, _standby: str) -> None:
        """Disconnect the active node from all networks."""
        ports = (f"{active}-eth0.p", f"{active}-eth1.p", f"{active}-lan")
        self.vpc.run("ip", "-batch", "-", stdin="".join(f"link set {port} down\n" for port in ports))

    def kill_all(self, active: str, _standby: str) -> None:
        """Kill all processes of the active node. Its kernel keeps running and still responds on the
        address.
        """
        # Freeze first, so that no process sees another one exit and notifies the peer.
        self.machines[active].freeze()
        for pid in self.machines[active].processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def kill_application(self, active: str, _standby: str) -> None:
        """Kill only the application on the active node."""
        self.machines[active].run("sh", "-c", f"kill -9 $(cat {PID_FILE})")

    def resource_usage(self, node: str) -> tuple[float, float]:
        """Return the CPU seconds and the resident memory in MB of the cluster manager's processes on `node`.

        The CPU time includes the child processes that they have reaped.
        """
        cpu_s = memory_mb = 0.0
        for pid in self.machines[node].processes():
            with suppress(FileNotFoundError, ProcessLookupError):  # The process may have exited.
                name, _, rest = Path(f"/proc/{pid}/stat").read_text().partition("(")[2].rpartition(")")
                if name not in HARNESS_PROCESSES:
                    fields = rest.split()
                    cpu_s += sum(map(int, fields[11:15])) / TICKS_PER_S
                    memory_mb += int(fields[21]) * PAGE_BYTES / 2**20
        return cpu_s, memory_mb

    def outage_s(self, port: int, fault: Callable[[str, str], None]) -> float:
        """Inject `fault`, and return the longest time without a response on `port` until service is stable
        again.
        """
        active, standby = self.roles()
        client = Client(self.vpc, VIRTUAL_ADDRESS, port, (CLIENT,))
        self._wait_until_served(client)
        since = now_s()
        fault(active, standby)
        if port == ADDRESS_PORT:
            wait_until(
                lambda: self.has_address(standby), TIMEOUT_S, f"{self.title}: {standby} took over", 0.1
            )
        outage = client.outage_s(since, self._wait_until_served(client))
        client.stop()
        return outage

    def _wait_until_served(self, client: Client) -> float:
        """Wait until the client has been served for `STABLE_S`, and return the time at which that period
        ended.
        """
        started_at = now_s()
        wait_until(lambda: client.working_since(started_at), TIMEOUT_S, f"{self.title}: the client is served")
        stable_at = now_s() + STABLE_S
        wait_until(
            lambda: client.working_since(stable_at), TIMEOUT_S, f"{self.title}: the client is served steadily"
        )
        return stable_at


class Kagemusha(Pair):
    """A two-node Kagemusha cluster with an arbiter as the third vote."""

    def __init__(self, preset: str, resources: Settings, extra_settings: Settings | None = None) -> None:
        hierarchy = {f"hierarchy.{HIERARCHY}.resource": resources}
        super().__init__(
            "Kagemusha", preset, {"cluster.preset": preset, **hierarchy, **(extra_settings or {})}
        )

    def _build(self) -> None:
        super()._build()
        # Use real-time priority, so that load on the host does not slow down the AWS test server.
        for pid in self.vpc.processes():
            for thread in Path(f"/proc/{pid}/task").iterdir():
                os.sched_setscheduler(int(thread.name), os.SCHED_RR, os.sched_param(20))

    def start_daemons(self, node: str) -> None:
        """Start the agent on `node`. The agent cannot reset the host that runs the benchmark."""
        self.agents[node].start()

    def is_ready_for_takeover(self, active: str, standby: str) -> bool:
        """Return whether the hierarchy is in service, and both nodes see an eligible standby and all comm
        paths up.
        """
        return (
            self.in_service(active)
            and all(self.hierarchy(node).nodes[standby].eligible for node in NODES)
            and all(peer.comm == "up" for node in NODES for peer in self.status(node).nodes)
        )

    def move(self, active: str, standby: str) -> None:
        """Request a switchover to the standby, as `kage switchover` does."""
        self.api(active).bring_in_service(HIERARCHY, standby)
