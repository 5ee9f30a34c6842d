"""The reference cluster on virtual machines, with the same interface as `tests.machines.lab.ClusterLab`.

    with VmCluster() as lab:
        lab.start()
        lab.wait_in_service("db-01", 120)
        lab.power_off("db-01")
        lab.wait_in_service("db-02", 120)

Each guest has its own clock, so timestamps from different nodes cannot be compared.
"""

import time
from collections.abc import Callable
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from tests.lab import disk, image
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.disk import KeepPolicy
from tests.lab.guest import BOOT_TIMEOUT_S, GUEST_POLL_INTERVAL_S, Guest
from tests.lab.lab import DISK_MB, cards
from tests.lab.qemu import Card
from tests.machines.reference import NODES, RESOURCE, RUNTIME, ReferenceCluster
from tests.machines.settings import Settings

API_TIMEOUT_S = 20.0
# An emulated machine needs 30 s for work that takes 1 s on real hardware, such as importing boto3.
SETTINGS: Settings = {
    "cluster.preset": "conservative",
    "cluster.startup_grace": "120s",
    "self_fence": None,  # A guest has its own kernel, so it can self-fence as in production.
    **{f"{RESOURCE}.{tag}.check_interval": "10s" for tag in ("cyde_5_0", "cyss_cbgrn")},
}
FOLDERS = ("DIR1", "etc", "state")  # Subdirectories of /mnt/disk on every node.


class GuestClient(AgentClient):
    """An API client for the agent in a guest, which tunnels its HTTP requests through the control channel."""

    def __init__(self, guest: Guest) -> None:
        self._socket = f"{RUNTIME}/agent.sock"
        super().__init__(Path(self._socket), API_TIMEOUT_S)
        self._guest = guest

    def _exchange(self, method: str, target: str, body: bytes | None) -> tuple[int, bytes]:
        text = None if body is None else body.decode()
        try:
            response = self._guest.http(self._socket, method, target, text, API_TIMEOUT_S)
        except GuestUnresponsiveError as exc:
            raise Unreachable(str(exc), "") from exc
        if "error" in response:
            reason = "the agent's API does not respond (a starting agent opens it last)"
            raise Unreachable(f"{self._guest.name}: {reason}: {response['error']}", "")
        return response["status"], response["text"].encode()


class VmCluster(ReferenceCluster[Guest]):
    """The reference cluster with a virtual machine per node. /dev/vda starts blank; /mnt/disk is the second
    disk.
    """

    POLL_INTERVAL_S = GUEST_POLL_INTERVAL_S
    PRE_START_CHECK = ()  # No check is needed, because a guest can reset only its own kernel.

    def __init__(
        self, settings: Settings | None = None, disk_mb: int = DISK_MB, kind: type[Guest] = Guest
    ) -> None:
        image.require()
        self._disk_mb, self._kind = disk_mb, kind
        self._cards: dict[str, tuple[Card, ...]] = {}
        self._files: dict[str, dict[str, tuple[str, int]]] = {name: {} for name in NODES}
        super().__init__({**SETTINGS, **(settings or {})})

    def _create_machine(self, name: str) -> Guest:
        return self._kind(name, self.vpc, self.directory, self._disk_mb)

    def _build(self) -> None:
        super()._build()
        self._cards = {name: cards(self.network, name, self._kind.user) for name in NODES}

    def _write_file(self, node: str, path: str, text: str, mode: int) -> None:
        self._files[node][path] = (text, mode)
        if self.machines[node].on:
            self.machines[node].write(f"/mnt/disk/{path}", text, mode)

    def boot(self, *nodes: str) -> None:
        """Power on the given nodes (default: all) and connect them to the network, without starting
        agents.
        """
        for name in nodes or NODES:
            self.machines[name].boot(self._cards[name])
        for name in nodes or NODES:
            guest = self.machines[name]
            guest.wait_up(BOOT_TIMEOUT_S)
            self.network.set_up(guest)
            guest.run("mkdir", "-p", *(f"/mnt/disk/{folder}" for folder in FOLDERS))
            for path, (text, mode) in self._files[name].items():
                guest.write(f"/mnt/disk/{path}", text, mode)

    def wait_until(self, condition: Callable[[], object], timeout_s: float, description: str) -> None:
        """Poll `condition` until it is true, and sleep after each poll for as long as the poll took.

        The extra sleep leaves a slow guest at least half of its time for its own work.
        """

        def throttled() -> object:
            started = time.monotonic()
            found = condition()
            if not found:
                time.sleep(time.monotonic() - started)
            return found

        super().wait_until(throttled, timeout_s, description)

    def power_cut(self, node: str, keep: KeepPolicy = disk.nothing) -> None:
        """Cut a node's power. `keep` selects which of its unflushed disk writes survive."""
        self.machines[node].power_cut(keep)

    def api(self, node: str) -> AgentClient:
        """Return an API client for the node's agent. It starts no process in the guest, so polling is
        cheap.
        """
        return GuestClient(self.machines[node])
