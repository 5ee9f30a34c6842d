"""Two instances with the package, a server whose records lie on a mirror, and an operator's hands."""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.reports import HierarchyView
from tests.lab.cluster import GuestClient
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES
from tests.machines.machine import wait_until
from tests.machines.records import Records, missing
from tests.machines.reference import CLIENTS, PORT, VIRTUAL_ADDRESS, answered

HIERARCHY, TAG, DATA = "shop", "mirror-data", "/mnt/data/records"
WITHIN_S = 600.0  # on a machine with much else to do
DISK_MB = 48
PAUSE_S = 0.05  # between two records
INSTALL = f"""
dpkg --force-unsafe-io --install /root/kagemusha.deb
echo 'AUTO -all' >>/etc/mdadm/mdadm.conf
sed -i 's/^AUTOCHECK=.*/AUTOCHECK=false/' /etc/default/mdadm
systemctl disable --now mdcheck_start.timer mdcheck_continue.timer
mkdir -p /mnt/data
printf '[Service]\\nExecStart=/usr/bin/python3 -IS /root/recorder.py {DATA} {PORT}\\n' \\
    >/etc/systemd/system/recorder.service
systemctl daemon-reload
"""
# An agent restarts on a guest that gets a small part of a processor.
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
[hierarchy.{HIERARCHY}.resource.ip-vip]
kit = "ip"
depends_on = ["route-vip"]
address = "{VIRTUAL_ADDRESS}/32"
device = "eth0"
[hierarchy.{HIERARCHY}.resource.route-vip]
kit = "route"
depends_on = ["recorder"]
destination = "{VIRTUAL_ADDRESS}/32"
device = "eth0"
"""


class Replaceable(Instances):
    """Use it as a context manager, then `begin`."""

    def __init__(self, package: Path, empty: Path) -> None:
        """`empty`: a file with nothing in it, which keeps the image's database from starting."""
        files = {
            "/root/kagemusha.deb": package,
            "/root/recorder.py": Path(__file__).with_name("recorder.py"),
            "/etc/systemd/system/postgresql@.service": empty,
        }
        super().__init__(DISK_MB, files)
        self._firsts = count(1, 1_000_000)  # numbers of records: no two writers have the same

    def begin(self) -> None:
        """From nothing to a service on db-01 whose data both nodes have."""
        first, second = NODES
        with ThreadPoolExecutor() as hands:
            self.start(within_s=WITHIN_S)
            list(hands.map(lambda node: self.type(node, INSTALL), NODES))
            tables = f"route_tables = {list(self.world.route_tables)}\n"
            self.guests[first].write("/etc/kagemusha/cluster.toml", TOML + tables)
            self.type(first, "kage keygen; scp -p /etc/kagemusha/cluster.* root@10.0.6.4:/etc/kagemusha/")
            list(hands.map(lambda node: self.type(node, "systemctl enable --now kagemusha"), NODES))
        self.wait(lambda: self.hears(first, second), "they hear each other")
        self.type(first, f"kage mirror create {TAG} {first} --mkfs ext4")
        self.wait_in_service(first)
        self.wait_whole(first)

    def type(self, node: str, text: str) -> str:
        """What lines of a shell print there."""
        print(f"{node}# {text.strip().splitlines()[0]}", flush=True)
        return self.guests[node].shell(text, WITHIN_S)

    def join(self, node: str, *, invited_by: str) -> None:
        """Steps 2 and 3 of the manual's."""
        inviting = self.guests[invited_by].spawn("kage", "node", "invite", node, log="invite.log")
        self.wait(lambda: "the invitation: " in inviting.said, "it is invited")
        (invitation,) = re.findall(r"the invitation: (.*)", inviting.said)
        self.type(node, f"kage join <<<'{invitation}'")
        assert inviting.wait(WITHIN_S) == 0
        self.type(node, "systemctl enable --now kagemusha")

    def api(self, node: str) -> AgentClient:
        """Of a node's agent."""
        return GuestClient(self.guests[node])

    def hierarchy(self, seen_by: str) -> HierarchyView:
        """As that node sees it."""
        (found,) = self.api(seen_by).status().hierarchies
        return found

    def hears(self, node: str, other: str) -> bool:
        """Whether the one says that the other is alive."""
        return any((each.name, each.standing) == (other, "alive") for each in self.api(node).status().nodes)

    def last_copy(self, source: str, target: str) -> str:
        """How the target got its copy: "full" or "union"."""
        leg = self.api(source).mirror(TAG).leg(target)
        assert leg is not None
        assert leg.last_resync is not None
        return leg.last_resync.kind

    def start_records(self) -> Records:
        """Begin to write through the virtual address; returns once some were stored."""
        records = Records(self.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], next(self._firsts), PAUSE_S)
        records.wait_more(20, WITHIN_S)
        return records

    def missing(self, records: Records, node: str) -> list[int]:
        """Acknowledged records that the data on the owner lacks: must be none."""
        acknowledged = records.acknowledged()
        return missing(acknowledged, self.guests[node].read(DATA).replace("\0", ""))

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Until it holds; an agent that doesn't answer counts as not yet."""
        wait_until(answered(condition), WITHIN_S, what, 2.0)

    def wait_in_service(self, node: str) -> None:
        """Until the node says that it runs the hierarchy."""
        self.wait(lambda: self.hierarchy(node).nodes[node].phase == "running", f"in service on {node}")

    def wait_whole(self, owner: str) -> None:
        """Until both copies count, and the other node may take over."""

        def whole() -> bool:
            found = self.hierarchy(owner)
            ready = all(each.eligible for node, each in found.nodes.items() if node != owner)
            return ready and sorted(found.in_sync) == list(NODES)

        self.wait(whole, "both copies are whole")
