"""The two-node reference cluster, running on machines that are simulated with Linux namespaces.

with ClusterLab({"cluster.preset": "fast"}) as lab:
    lab.start()
    lab.wait_in_service("db-01")
    lab.power_off("db-01")
    lab.wait_in_service("db-02")
"""

import sys
from pathlib import Path

from agent.api.client import AgentClient
from tests.machines import machine
from tests.machines.machine import Machine
from tests.machines.reference import (
    CLIENTS,
    CONFIG,
    EXAMPLE,
    HIERARCHY,
    NODES,
    PORT,
    RUNTIME,
    VIRTUAL_ADDRESS,
    WITHOUT_QUORUM,
    ReferenceCluster,
)

__all__ = (  # Also re-exports the constants of the reference cluster.
    "CLIENTS",
    "CONFIG",
    "EXAMPLE",
    "HIERARCHY",
    "NODES",
    "PORT",
    "VIRTUAL_ADDRESS",
    "WITHOUT_QUORUM",
    "ClusterLab",
)


class ClusterLab(ReferenceCluster[Machine]):
    """The reference cluster with one set of namespaces per node. Each node's /mnt/disk is a host
    directory.
    """

    def _create_machine(self, name: str) -> Machine:
        disk = self.directory / name
        for subdirectory in ("etc", "DIR1", "state"):
            (disk / subdirectory).mkdir(parents=True)
        return Machine(name, self.logs, parent=self.vpc, disk=disk)

    def _write_file(self, node: str, path: str, text: str, mode: int) -> None:
        file = self.directory / node / path
        new = file.with_suffix(".new")
        new.write_text(text)
        new.chmod(mode)
        new.rename(file)

    def boot(self, *nodes: str) -> None:
        """Power on the given nodes (default: all) and connect them to the network, without starting
        agents.
        """
        for name in nodes or NODES:
            self.machines[name].boot()
            self.network.plug_in(self.machines[name])

    def api(self, node: str) -> AgentClient:
        """Return a client for the API socket of the node's agent. It starts no process, so polling is
        cheap.
        """
        return AgentClient(self.machines[node].path(f"{RUNTIME}/agent.sock"))

    def start_pulse(self, node: str) -> None:
        """Start a process on the node that records the current time every 2 ms until the node loses power."""
        program = str(Path(__file__).with_name("pulse.py"))
        self.machines[node].spawn(sys.executable, "-I", "-S", program, "/mnt/disk/pulse", log="pulse.log")
        machine.wait_until((self.directory / node / "pulse").exists, 20, f"{node} writes its pulse")

    def last_pulse_ms(self, node: str) -> int:
        """Return the last time recorded by the process from `start_pulse`, at which the node was certainly
        alive.
        """
        return int.from_bytes((self.directory / node / "pulse").read_bytes(), "little")

    def first_restore_ms(self, since_ms: int, node: str) -> int:
        """Return the start time of the earliest restore action that the node completed after `since_ms`.

        At least one such action must exist.
        """
        restores = [event for event in self.events(node, "action-finished") if event.action == "restore"]
        return min(event.at_ms - (event.took_ms or 0) for event in restores if event.at_ms >= since_ms)
