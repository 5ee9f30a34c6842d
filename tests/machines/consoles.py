"""Web consoles for the nodes of a lab. They run on the host, where a benchmark can signal and flood them."""

import signal
import subprocess
from pathlib import Path

from tests.machines.lab import RUNTIME, ClusterLab
from tests.machines.reference import KAGE

SOCKET_TIMEOUT_S = 30.0


class Consoles:
    """A context manager that starts one web console per node on entry, and kills all of them on exit."""

    def __init__(self, lab: ClusterLab) -> None:
        self._lab = lab
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Consoles:
        for node in self._lab.nodes:
            self.start(node)
        return self

    def __exit__(self, *_: object) -> None:
        for node in tuple(self._running):
            self.kill(node)

    def start(self, node: str) -> None:
        """Wait until the node's agent has created its console socket, then start the node's web console."""
        path = self._lab.machines[node].path(f"{RUNTIME}-console/agent.sock")
        self._lab.wait_until(path.exists, SOCKET_TIMEOUT_S, f"{node}'s agent has a socket for the console")
        # The same priority as in the console's systemd unit.
        argv = ("nice", "-n", "10", KAGE, "console", "serve", "--agent", path)
        with Path(self._lab.logs / f"{node}.console.log").open("ab") as log:
            self._running[node] = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, node: str) -> None:
        """Kill the node's web console, as a power cut of the node would."""
        process = self._running.pop(node)
        process.kill()
        process.wait(5)

    def signal(self, node: str, number: signal.Signals) -> None:
        """Send a signal to the node's web console. SIGSTOP simulates a hang."""
        self._running[node].send_signal(number)
