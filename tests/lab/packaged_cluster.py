"""Two Debian instances that run a packaged agent under systemd, with the preset and watchdog of `kage init`.

The service is a load balancer in front of an application that stores each request on an encrypted mirror.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from agent.api.reports import HierarchyView
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.cluster import GuestClient
from tests.lab.guest import Guest
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES
from tests.lab.page import PageRunner, Step
from tests.lab.postgresql_example import LONG_TIMEOUTS_DROP_IN, OTHER, POLL_INTERVAL_S, WAIT_TIMEOUT_S
from tests.lab.posts import PostWriter
from tests.lab.uml import SoftdogGuest
from tests.machines.machine import wait_until
from tests.machines.records import missing
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS, false_on_api_error

HAPROXY = "/usr/sbin/haproxy"
TAG, RECORDS = "mirror-data", "/mnt/data/records"
DISK_MB, PAUSE_S = 64, 0.1
CONFIG = f"""
[cluster]
name = "shop"
preset = "conservative"
quorum = "majority"
key_file = "/etc/kagemusha/cluster.key"

[arbiter]
kind = "dynamodb"
table = "kagemusha"

[watchdog]
device = "/dev/watchdog"

[comm_path.eni-0]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"

[pool.app]
members = ["10.0.3.4:8000", "10.0.6.4:8000"]
check = "tcp"

[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.{TAG}]
kit = "mirror"
name = "data"
disk = "{DISK}"
tls = true
bitmap_chunk_kib = 4096

[hierarchy.shop.resource.fs-data]
kit = "filesystem"
depends_on = ["{TAG}"]
device = "/dev/md/data"
mount_point = "/mnt/data"
type = "ext4"

[hierarchy.shop.resource.app]
kit = "systemd"
depends_on = ["fs-data"]
unit = "app.service"
check_interval = "30s"

[hierarchy.shop.resource.lb]
kit = "haproxy"
depends_on = ["app"]
listen = ["{VIRTUAL_ADDRESS}:80"]
pool = "app"
# With tables for systemd's limit of open files, a worker starts so slowly in a guest that 0.3.0 gives up.
raw = ["global: maxconn 100"]
access_log = "errors"

[hierarchy.shop.resource.ip-vip]
kit = "ip"
depends_on = ["lb"]
address = "{VIRTUAL_ADDRESS}/32"
device = "eth0"

[hierarchy.shop.resource.route-vip]
kit = "route"
depends_on = ["ip-vip"]
destination = "{VIRTUAL_ADDRESS}/32"
device = "eth0"
route_tables = ROUTE_TABLES
"""
APPLICATION = f"""
import http.server, os
records = os.open("{RECORDS}", os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_SYNC)
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_POST(self):
        os.write(records, self.rfile.read(int(self.headers["Content-Length"])))
        self.do_GET()
    def do_GET(self):
        self.send_response_only(204)
        self.end_headers()
class Server(http.server.ThreadingHTTPServer):
    def handle_error(self, *_):
        pass  # The load balancer's checks reset their connections.
Server(("", 8000), Handler).serve_forever()
"""
FILES = {
    "/usr/local/lib/app.py": APPLICATION,
    "/etc/systemd/system/app.service": "[Service]\nExecStart=/usr/bin/python3 /usr/local/lib/app.py\n",
    "/etc/systemd/system/kagemusha.service.d/busy.conf": LONG_TIMEOUTS_DROP_IN,
    "/etc/dpkg/dpkg.cfg.d/lab": "force-unsafe-io\n",  # A flush for each file takes minutes in a guest.
}
PREPARE_HOST = """
systemctl disable --now postgresql
ldconfig
useradd --system --user-group haproxy
echo 'AUTO -all' >>/etc/mdadm/mdadm.conf
mkdir /mnt/data
dpkg --install /root/{package}
systemctl enable --now kagemusha-softdog
"""
SHARE_CONFIG = """
kage keygen
cp /root/cluster.toml /etc/kagemusha/
scp -p /etc/kagemusha/cluster.key /etc/kagemusha/cluster.toml root@10.0.6.4:/etc/kagemusha/
"""


def _find_haproxy_files() -> dict[str, Path]:
    """Return this host's HAProxy and the libraries that the guests lack, by their paths in a guest."""
    linked = subprocess.run(("ldd", HAPROXY), capture_output=True, text=True, check=True, timeout=60).stdout
    libraries = re.findall(r"(lib(?:lua|opentracing)\S+) => (\S+)", linked)
    return {HAPROXY: Path(HAPROXY)} | {f"/usr/local/lib/{name}": Path(path) for name, path in libraries}


class PackagedCluster(Instances):
    """A context manager that provides the instances, with package files in /root."""

    def __init__(self, *packages: Path) -> None:
        files = {f"/root/{package.name}": package for package in packages}
        super().__init__(DISK_MB, files | _find_haproxy_files())
        self.owner = NODES[0]
        self._acknowledged = list[int]()
        self._first_numbers = count(1, 1_000_000)

    def _guest(self, name: str) -> Guest:
        return SoftdogGuest(name, self.vpc, self.directory, self.ROOT.image)

    @property
    def standby(self) -> str:
        """Return the node that should not run the service."""
        return OTHER[self.owner]

    def set_up(self, package: Path) -> None:
        """Install `package` on both nodes, and start the service."""
        self.start(timeout_s=WAIT_TIMEOUT_S)
        for guest in self.guests.values():
            for path, text in FILES.items():
                guest.write(path, text)
        runner = PageRunner(self, WAIT_TIMEOUT_S)
        runner.run_step(Step(NODES, PREPARE_HOST.format(package=package.name)))
        self._write_config(fast_resync=False)
        self.run(self.owner, SHARE_CONFIG)
        runner.run_step(Step(NODES, "systemctl enable --now kagemusha"))
        self.wait(self._are_connected, "the agents are connected")
        self.run(self.owner, f"kage mirror create {TAG} {self.owner} --mkfs ext4")
        self.wait_protected()

    def run(self, node: str, script: str) -> str:
        """Run a script in /root, and print and return its output."""
        output = self.guests[node].shell(f"cd /root\nexec 2>&1\n{script}", WAIT_TIMEOUT_S)
        print(f"{node}$ {script}\n{output}", flush=True)
        return output

    def api(self, node: str) -> GuestClient:
        """Return a client of the node's agent."""
        return GuestClient(self.guests[node])

    def hierarchy(self) -> HierarchyView:
        """Return the owner's view of the service."""
        return self.api(self.owner).status().hierarchies[0]

    def configure(self, *, fast_resync: bool) -> None:
        """Apply the configuration with or without `fast_resync`, which release 0.3.0 cannot read."""
        self._write_config(fast_resync=fast_resync)
        self.run(self.owner, "kage config apply /root/cluster.toml --timeout 200s")
        self.wait_protected()

    def switch_over(self) -> None:
        """Move the service to the standby."""
        self.run(self.owner, "kage switchover shop")
        self.owner = self.standby
        self.wait_protected()

    def shut_down_standby(self) -> None:
        """Begin a clean reboot of the standby, and wait until it is off and its replica is excluded."""
        guest = self.guests[self.standby]
        with suppress(GuestUnresponsiveError):  # The control server may stop before it responds.
            guest.shell("systemctl --no-block reboot")
        self.wait(lambda: not guest.on, "the standby is off")
        self.wait(lambda: self.hierarchy().in_sync == [self.owner], "the standby's replica is stale")

    def boot_standby(self) -> None:
        """Complete the standby's reboot, and wait until it can take over."""
        self.start(self.standby, timeout_s=WAIT_TIMEOUT_S)
        self.wait_protected()

    @contextmanager
    def under_load(self, title: str) -> Iterator[PostWriter]:
        """Run a client during the block, print its figures, and assert that no record was ever lost."""
        client = PostWriter(self.vpc, VIRTUAL_ADDRESS, 80, CLIENTS[0], next(self._first_numbers), PAUSE_S)
        try:
            client.wait_more(3, WAIT_TIMEOUT_S)
            yield client
            client.wait_more(30, WAIT_TIMEOUT_S)
        finally:
            client.stop()
        self._acknowledged += client.acknowledged()
        lost = missing(self._acknowledged, self.guests[self.owner].read(RECORDS))
        print(
            f"{title}: {len(client.acknowledged())} writes, {len(lost)} lost, "
            f"{len(client.failures())} failed requests, longest stall {client.longest_wait_s():.1f} s",
            flush=True,
        )
        assert lost == []

    def wait_protected(self) -> None:
        """Wait until the owner runs the service, and the standby votes for it and can take over."""

        def is_protected() -> bool:
            view = self.hierarchy()
            assert view.owner != self.standby, "the service has failed over"
            vote = view.authority.votes.get(self.standby) if view.authority else None
            return (
                view.nodes[self.owner].phase == "running"
                and sorted(view.in_sync) == list(NODES)
                and view.nodes[self.standby].eligible
                and vote is not None
                and vote.left_ms is not None
                and self._are_connected()
            )

        self.wait(is_protected, f"{self.owner} runs the service with a standby")

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition, which counts as false while an agent does not respond."""
        wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, POLL_INTERVAL_S)

    def _are_connected(self) -> bool:
        peers = [peer for node in NODES for peer in self.api(node).status().nodes]
        return all(peer.standing in {"self", "alive"} for peer in peers)

    def _write_config(self, *, fast_resync: bool) -> None:
        text = CONFIG.replace("ROUTE_TABLES", json.dumps(list(self.world.route_tables)))
        if fast_resync:
            text = text.replace('kit = "mirror"', 'kit = "mirror"\nfast_resync = true')
        self.guests[self.owner].write("/root/cluster.toml", text)
