"""Harness for node replacement: two instances that run the Debian package and a record server on a mirror."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.reports import HierarchyView
from recovery_kits.mirror.boot_assembly import PLACEHOLDER
from tests.lab.cluster import GuestClient
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES
from tests.machines.machine import wait_until
from tests.machines.records import RecordWriter, missing
from tests.machines.reference import CLIENTS, PORT, VIRTUAL_ADDRESS, false_on_api_error

HIERARCHY, TAG, DATA = "shop", "mirror-data", "/mnt/data/records"
WAIT_TIMEOUT_S = 600.0  # Allows for a heavily loaded host.
DISK_MB = 48
PAUSE_S = 0.05  # Pause between two records.
INSTALL = f"""
dpkg --force-unsafe-io --install /root/kagemusha.deb
printf '%s\\n' 'AUTO -all' '{PLACEHOLDER}' >>/etc/mdadm/mdadm.conf
sed -i 's/^AUTOCHECK=.*/AUTOCHECK=false/' /etc/default/mdadm
systemctl disable --now mdcheck_start.timer mdcheck_continue.timer
mkdir -p /mnt/data
printf '[Service]\\nExecStart=/usr/bin/python3 -IS /root/recorder.py {DATA} {PORT}\\n' \\
    >/etc/systemd/system/recorder.service
systemctl daemon-reload
"""
# The timeouts allow for an agent restart in a guest that gets only a fraction of a CPU.
TOML = f"""
[cluster]
name = "shop"
preset = "conservative"
dead_after = "30s"
arbiter_silence = "120s"
startup_grace = "120s"
quorum = "majority"
key_file = "/etc/kagemusha/cluster.key"
[arbiter]
kind = "dynamodb"
table = "kagemusha"
[comm_path.eni-0]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"
[comm_path.eni-1]
priority = 2
db-01 = "10.0.12.4"
db-02 = "10.0.14.4"
[hierarchy.{HIERARCHY}]
nodes = ["db-01", "db-02"]
[hierarchy.{HIERARCHY}.resource.{TAG}]
kit = "mirror"
name = "data"
tls = true
node.db-01.disk = "{DISK}"
node.db-02.disk = "{DISK}"
[hierarchy.{HIERARCHY}.resource.fs-data]
kit = "filesystem"
depends_on = ["{TAG}"]
device = "/dev/md/data"
mount_point = "/mnt/data"
type = "ext4"
[hierarchy.{HIERARCHY}.resource.recorder]
kit = "systemd"
depends_on = ["fs-data"]
unit = "recorder.service"
check_interval = "30s"
[hierarchy.{HIERARCHY}.resource.route-vip]
kit = "route"
depends_on = ["ip-vip"]
destination = "{VIRTUAL_ADDRESS}/32"
device = "eth0"
route_tables = ROUTE_TABLES
[hierarchy.{HIERARCHY}.resource.ip-vip]
kit = "ip"
depends_on = ["recorder"]
address = "{VIRTUAL_ADDRESS}/32"
device = "eth0"
"""


class ReplacementCluster(Instances):
    """A two-node cluster, installed from the Debian package, whose instances a test can replace.

    Enter it as a context manager, then call `set_up`.
    """

    def __init__(self, package: Path, empty: Path) -> None:
        """Configure the instances. `empty` is an empty file, which masks the image's PostgreSQL unit."""
        files = {
            "/root/kagemusha.deb": package,
            "/root/recorder.py": Path(__file__).with_name("recorder.py"),
            "/etc/systemd/system/postgresql@.service": empty,
        }
        super().__init__(DISK_MB, files)
        self._first_numbers = count(1, 1_000_000)  # Gives each writer its own range of record numbers.

    def set_up(self) -> None:
        """Install and configure both nodes, and wait until the service runs on db-01 with both replicas in
        sync.
        """
        first, second = NODES
        with ThreadPoolExecutor() as pool:
            self.start(timeout_s=WAIT_TIMEOUT_S)
            list(pool.map(lambda node: self.shell(node, INSTALL), NODES))
            text = TOML.replace("ROUTE_TABLES", str(list(self.world.route_tables)))
            self.guests[first].write("/etc/kagemusha/cluster.toml", text)
            self.shell(first, "kage keygen; scp -p /etc/kagemusha/cluster.* root@10.0.6.4:/etc/kagemusha/")
            list(pool.map(lambda node: self.shell(node, "systemctl enable --now kagemusha"), NODES))
        self.wait(lambda: self.sees_alive(first, second), f"{first} sees {second} as alive")
        self.shell(first, f"kage mirror create {TAG} {first} --mkfs ext4")
        self.wait_in_service(first)
        self.wait_in_sync(first)

    def shell(self, node: str, text: str) -> str:
        """Run a shell script on a node, print its first line, and return its output."""
        print(f"{node}# {text.strip().splitlines()[0]}", flush=True)
        return self.guests[node].shell(text, WAIT_TIMEOUT_S)

    def join(self, node: str, *, invited_by: str) -> None:
        """Add a replacement node to the cluster with `kage node invite` and `kage join`, and start its
        agent.
        """
        inviting = self.guests[invited_by].spawn("kage", "node", "invite", node, log="invite.log")
        self.wait(lambda: "Invitation: " in inviting.output, "the invitation is printed")
        (invitation,) = re.findall(r"Invitation: (.*)", inviting.output)
        self.shell(node, f"kage join <<<'{invitation}'")
        assert inviting.wait(WAIT_TIMEOUT_S) == 0
        self.shell(node, "systemctl enable --now kagemusha")

    def api(self, node: str) -> AgentClient:
        """Return a client for the API of the node's agent."""
        return GuestClient(self.guests[node])

    def hierarchy(self, seen_by: str) -> HierarchyView:
        """Return the status of the cluster's only hierarchy, as the node `seen_by` reports it."""
        (found,) = self.api(seen_by).status().hierarchies
        return found

    def sees_alive(self, node: str, other: str) -> bool:
        """Return whether `node` reports the peer `other` as alive."""
        return any((peer.name, peer.standing) == (other, "alive") for peer in self.api(node).status().nodes)

    def last_resync_kind(self, source: str, target: str) -> str:
        """Return the kind of the target's most recent resync: "full", or "union" for changed blocks only."""
        leg = self.api(source).mirror(TAG).leg(target)
        assert leg is not None
        assert leg.last_resync is not None
        return leg.last_resync.kind

    def start_records(self) -> RecordWriter:
        """Start a client that writes numbered records through the virtual IP address, and wait for 20 of
        them.
        """
        records = RecordWriter(
            self.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], next(self._first_numbers), PAUSE_S
        )
        records.wait_more(20, WAIT_TIMEOUT_S)
        return records

    def missing(self, records: RecordWriter, node: str) -> list[int]:
        """Return the acknowledged records that are missing from the data file on `node`, which must be the
        owner.
        """
        acknowledged = records.acknowledged()
        return missing(acknowledged, self.guests[node].read(DATA).replace("\0", ""))

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Poll `condition` until it is true, treating API errors as false."""
        wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, 2.0)

    def wait_in_service(self, node: str) -> None:
        """Wait until the node reports that the hierarchy is running on it."""
        self.wait(lambda: self.hierarchy(node).nodes[node].phase == "running", f"in service on {node}")

    def wait_in_sync(self, owner: str) -> None:
        """Wait until both replicas are in sync and the standby is eligible to take over."""

        def in_sync() -> bool:
            found = self.hierarchy(owner)
            ready = all(view.eligible for node, view in found.nodes.items() if node != owner)
            return ready and sorted(found.in_sync) == list(NODES)

        self.wait(in_sync, "both replicas are in sync")
