"""A cluster whose agents run under systemd, and its pytest fixture."""

import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from tests.machines.machine import PROJECT, Machine, wait_until
from tests.machines.network import Device, Network
from tests.machines.reference import KAGE
from tests.support.capabilities import SYSTEMD, require
from tests.support.reset_guard import PROGRAM
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer

NODES = ("db-01", "db-02")
CLUSTER_TABLES = """
[cluster]
name = "units"
quorum = "none"
dead_after = "20s" # on a busy machine an agent takes seconds to start again
key_file = "/etc/kagemusha/cluster.key"

[comm_path.eni-0]
priority = 1
db-01 = "10.0.1.4"
db-02 = "10.0.2.4"

[self_fence]
command = ["/bin/false"]
"""
SHOP = """
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.till]
kit = "generic"
id = "till"
restore = "/usr/local/lib/till"
remove = "/usr/local/lib/till"
quick_check = "/usr/local/lib/till"
check_interval = "1s"

[hierarchy.shop.resource.jobs]
kit = "systemd"
depends_on = ["till"]
unit = "kagemusha-active@shop.target"
"""
JOB = {  # The example from docs/how-to/run-jobs.md.
    "report.timer": """[Unit]
PartOf=kagemusha-active@shop.target
[Timer]
OnActiveSec=0
[Install]
WantedBy=kagemusha-active@shop.target
""",
    "report.service": """[Unit]
PartOf=kagemusha-active@shop.target
After=kagemusha-active@shop.target
[Service]
Type=oneshot
ExecStart=sleep infinity
ExecStopPost=sh -c "echo job-ended >>/mnt/disk/done"
""",
}
TILL = """#!/bin/sh
runs() { [ -e /run/till.pid ] && kill -0 "$(cat /run/till.pid)" 2>/dev/null; }
case $KAGE_ACTION in
restore) runs || { setsid sleep infinity & echo $! >/run/till.pid; } ;;
remove) ! runs || kill "$(cat /run/till.pid)"; rm -f /run/till.pid ;;
*) runs; exit ;;
esac
echo "$KAGE_ACTION" >>/mnt/disk/done
"""


class Cluster:
    """Systemd containers with the units installed as the packages install them."""

    def __init__(
        self,
        folder: Path,
        config: str = CLUSTER_TABLES + SHOP,
        files: Mapping[str, str] | None = None,
        nodes: Sequence[str] = NODES,
    ) -> None:
        """Prepare a cluster with the given cluster.toml, and with additional `files` by absolute path."""
        self._config, self._files, self._nodes = config, files or {}, nodes
        self.vpc = Machine("vpc", folder / "logs")
        self.key = secrets.token_hex(32) + "\n"
        self.boxes: dict[str, SystemdContainer] = {}
        self.folder = folder
        self.network: Network

    def start(self, setup: Sequence[str] = ()) -> None:
        """Boot the containers and start their agents. The shell commands in `setup` run on db-01 first."""
        self.vpc.boot()
        self.network = Network(self.vpc, ())
        for number, name in enumerate(self._nodes, start=1):
            address = IPv4Interface(f"10.0.{number}.4/24")
            self.network.add(name, (Device("eth0", address, f"02:00:00:00:00:{number:02x}"),))
            machine = Machine(name, self.folder / "logs", parent=self.vpc, disk=self.folder / name)
            self.boxes[name] = SystemdContainer(machine, self._tree(name))
            machine.boot()
            self.network.plug_in(machine)
            self.boxes[name].boot()
            for command in setup if name == NODES[0] else ():
                self.boxes[name].run("sh", "-ec", f"cd /; {command}")
            self._start_agent(name)

    def _start_agent(self, name: str) -> None:
        self.boxes[name].run(*PROGRAM, "/etc/kagemusha/cluster.toml")
        self.boxes[name].run("systemctl", "enable", "report.timer")
        self.boxes[name].run("systemctl", "enable", "--now", "kagemusha")

    def stop(self) -> None:
        """Power off and clean up all containers, even after a partial start."""
        for container in self.boxes.values():
            container.machine.power_off()
        self.vpc.power_off()
        for container in self.boxes.values():
            container.close()

    def active_node(self, seen_by: str) -> str | None:
        """Return the node that runs the hierarchy according to `seen_by`, or None if it is down or
        unknown.
        """
        socket = self.boxes[seen_by].path("/run/kagemusha/agent.sock")
        try:
            (shop,) = AgentClient(socket, 5.0).status().hierarchies
        except ApiError:
            return None
        return shop.owner if shop.owner and shop.nodes[shop.owner].phase == "running" else None

    def wait_runs_on(self, node: str, seen_by: str) -> None:
        """Wait until the agent on `seen_by` reports that the hierarchy runs on `node`."""
        wait_until(lambda: self.active_node(seen_by) == node, TIMEOUT_S, f"it runs on {node}", 0.1)

    def wait_agreed(self) -> str:
        """Wait until both agents report the same active node, and return that node."""
        agreed = list[str]()

        def agree() -> list[str]:
            here, there = map(self.active_node, NODES)
            if here is not None and here == there:
                agreed.append(here)
            return agreed

        wait_until(agree, TIMEOUT_S, "both agree", 0.1)
        return agreed[0]

    def application_pid(self, node: str) -> int:
        """Return the PID of the test application (`till`) in the PID namespace of `node`."""
        return int(self.boxes[node].run("cat", "/run/till.pid"))

    def job_pid(self, node: str) -> int:
        """Wait until the job that runs only on the active node has started on `node`, and return its PID."""
        wait_until(
            lambda: self.boxes[node].unit_property("report.service", "MainPID") != "0",
            TIMEOUT_S,
            "a job runs",
            0.1,
        )
        return int(self.boxes[node].unit_property("report.service", "MainPID"))

    def logged_actions(self, node: str) -> list[str]:
        """Return the restores, removes and job exits that were logged on `node`, in order."""
        return (self.folder / node / "done").read_text().split()

    def _tree(self, name: str) -> Path:
        tree = self.folder / f"{name}.tree"
        units = tree / "usr/lib/systemd/system"
        for directory in (units, tree / "usr/bin", tree / "usr/local/lib", tree / "etc/kagemusha"):
            directory.mkdir(parents=True)
        for unit in (PROJECT / "systemd").glob("kagemusha*"):
            shutil.copy(unit, units)
        for unit, text in JOB.items():
            (units / unit).write_text(text)
        (tree / "usr/bin/kage").symlink_to(KAGE)
        (tree / "usr/local/lib/till").write_text(TILL)
        (tree / "etc/hostname").write_text(name)
        (tree / "usr/local/lib/till").chmod(0o755)
        (tree / "etc/kagemusha/cluster.toml").write_text(self._config)
        (tree / "etc/kagemusha/cluster.key").write_text(self.key)
        (tree / "etc/kagemusha/cluster.key").chmod(0o400)
        for path, text in self._files.items():
            (file := tree / path.removeprefix("/")).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{text}\n")
            file.chmod(0o755 if text.startswith("#!") else 0o644)
        return tree


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    require(SYSTEMD)
    started = Cluster(tmp_path)
    try:
        started.start()
        started.wait_runs_on("db-01", "db-01")
        yield started
    finally:
        started.stop()
