"""Harness for three guests with agents and no arbiter, and a filesystem on a mirror with up to three
replicas.
"""

import secrets
from collections.abc import Callable

from agent.api.errors import ApiError
from agent.api.reports import HierarchyView
from tests.lab.cluster import GuestClient
from tests.lab.guest import BOOT_TIMEOUT_S
from tests.lab.lab import ADDRESSES, DEFAULT_GUEST, VmLab
from tests.lab.mirror_creation import create
from tests.lab.writes import MOUNT
from tests.machines.machine import WaitTimeoutError, wait_until
from tests.machines.reference import CONFIG, agent_argv, false_on_api_error
from tests.machines.supervisor import SupervisedAgent

NODES = tuple(ADDRESSES)
HIERARCHY, TAG = "files", "copies"
WAIT_TIMEOUT_S = 400.0  # Allows for three emulated guests on a host with few CPUs.
DISK_MB = 48
_PATHS = "\n".join(
    f"[comm_path.eni-{index}]\npriority = {index + 1}\n"
    + "\n".join(f'{node} = "{addresses[index]}"' for node, addresses in ADDRESSES.items())
    for index in range(2)
)
_TOML = f"""
[cluster]
name = "trio"
preset = "conservative"
startup_grace = "120s"
key_file = "/mnt/disk/etc/cluster.key"

{_PATHS}

[hierarchy.{HIERARCHY}]
nodes = {{nodes}}

[hierarchy.{HIERARCHY}.resource.mounted]
kit = "filesystem"
depends_on = ["{TAG}"]
device = "/dev/md/dir1"
mount_point = "{MOUNT}"
type = "ext4"

[hierarchy.{HIERARCHY}.resource.{TAG}]
kit = "mirror"
disk = "/dev/vda"
name = "dir1"
tls = false  # emulated machines encrypt slowly
resync_limit = 6_000_000
"""


class ThreeNodeCluster(VmLab):
    """A three-node cluster whose mirror starts with two replicas and can be extended to the third node.

    Enter it as a context manager, then call `set_up`.
    """

    def __init__(self) -> None:
        super().__init__(NODES, DISK_MB, kind=DEFAULT_GUEST)
        self._key = secrets.token_hex(32) + "\n"
        self._toml = _TOML.format(nodes=list(NODES[:2]))

    def set_up(self) -> None:
        """Start all nodes, create the mirror, and wait until it runs on the first node with two replicas in
        sync.
        """
        first = NODES[0]
        self.start()
        self.wait(lambda: self._sees_all_alive(first), f"{first} sees all peers as alive")
        create(self.api(first), TAG, first, "ext4", self.wait)
        self.wait_in_service(first)
        self.wait_in_sync(first, *NODES[:2])

    def extend(self) -> None:
        """Add the third node to the hierarchy by rewriting and reloading the configuration on every node."""
        self._toml = _TOML.format(nodes=list(NODES))
        for node in NODES:
            self.guests[node].write(CONFIG, self._toml)
            answer = self.api(node).reload_config()
            assert answer.accepted, answer

    def start(self, *nodes: str, timeout_s: float = BOOT_TIMEOUT_S) -> None:
        """Boot the given guests (default: all) and start their agents."""
        super().start(*nodes, timeout_s=timeout_s)
        for name in nodes or self.nodes:
            guest = self.guests[name]
            guest.run("mkdir", "-p", "/mnt/disk/state")
            guest.write("/mnt/disk/etc/cluster.key", self._key, 0o400)
            guest.write(CONFIG, self._toml)
            SupervisedAgent(guest, agent_argv(name), {}).start()

    def api(self, node: str) -> GuestClient:
        """Return a client for the API of the node's agent."""
        return GuestClient(self.guests[node])

    def hierarchy(self, seen_by: str) -> HierarchyView:
        """Return the status of the cluster's only hierarchy, as the node `seen_by` reports it."""
        (found,) = self.api(seen_by).status().hierarchies
        return found

    def last_event_id(self, node: str, kind: str, peer: str | None = None) -> int:
        """Return the id of the node's most recent event with the given kind and peer, or 0 if there is
        none.
        """
        events = self.api(node).events(1_000)
        return max((event.id for event in events if (event.kind, event.peer) == (kind, peer)), default=0)

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Poll `condition` until it is true, treating API errors as false. A timeout error lists recent
        events.
        """
        try:
            wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, 0.5)
        except WaitTimeoutError as exc:
            raise WaitTimeoutError(
                "\n".join([str(exc), *(self._recent_events(node) for node in NODES)])
            ) from None

    def wait_in_service(self, node: str) -> None:
        """Wait until the node reports that the hierarchy is running on it."""
        self.wait(lambda: self.hierarchy(node).nodes[node].phase == "running", f"in service on {node}")

    def wait_in_sync(self, seen_by: str, *nodes: str) -> None:
        """Wait until `seen_by` reports an in-sync set that consists of exactly `nodes`."""
        description = f"the in-sync set is {', '.join(nodes)}"
        self.wait(lambda: sorted(self.hierarchy(seen_by).in_sync) == sorted(nodes), description)

    def _sees_all_alive(self, node: str) -> bool:
        return all(peer.standing in {"self", "alive"} for peer in self.api(node).status().nodes)

    def _recent_events(self, node: str) -> str:
        try:
            return f"{node}: " + " | ".join(
                f"{event.kind} {event.text}" for event in self.api(node).events(12)
            )
        except ApiError as exc:
            return f"{node}: {exc}"
