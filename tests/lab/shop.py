"""The cluster of examples/postgresql, as its page has people make it, and who writes to its database."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from agent.api.reports import HierarchyView
from tests.lab.channel import Silent
from tests.lab.cluster import GuestClient
from tests.lab.disk import Trouble
from tests.lab.guest import Guest
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES
from tests.lab.page import Reader, Step
from tests.lab.rows import PORT, Rows
from tests.machines.logs import tails
from tests.machines.machine import PROJECT, CommandFailed, wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS, answered

OTHER = dict(zip(NODES, reversed(NODES), strict=True))
EXAMPLE = PROJECT / "examples/postgresql"
WITHIN_S = 600.0  # on a machine with much else to do; a tenth of it on a quiet one
LOOK_S = 3.0  # an agent answers before anything else on its machine has a turn
# What such a machine needs, and the guests: their first watchdog would be the host's to keep.
OWN = {
    'preset = "balanced"': (
        'heartbeat_interval = "2s"\ndead_after = "30s"\narbiter_silence = "120s"\nstartup_grace = "300s"'
    ),
    '"/dev/watchdog"': '"/dev/watchdog1"',
    'kit = "filesystem"': 'kit = "filesystem"\nlimits = { quick_check = "120s" }',
    'kit = "postgresql"': 'kit = "postgresql"\nlimits = { quick_check = "120s" }',
}
# An agent there has stood still for ten seconds while it loaded AWS's library.
PATIENT_UNIT = "[Service]\nWatchdogSec=60s\nTimeoutStartSec=600s\n"
FETCH = """
python3 -c 'import urllib.request; urllib.request.urlretrieve("{url}", "/root/fetched")'
tar -C /root -xzf /root/fetched
"""
LAST_WORDS = "journalctl --no-pager --lines 150; tail -n 20 /var/log/postgresql/*.log"


class PatientReader(Reader):
    """Does what `kage check` advises where a busy machine took too long for it."""

    def type_on(self, guest: Guest, text: str) -> str:
        """What one node answers, at the third try at the latest."""
        for _ in range(2):
            try:
                return super().type_on(guest, text)
            except CommandFailed as failed:
                if not text.startswith("kage check\n") or "could not be checked within" not in str(failed):
                    raise
        return super().type_on(guest, text)


class Shop:
    """The page's cluster, from nothing on."""

    def __init__(self, lab: Instances) -> None:
        self.lab, self._reader = lab, PatientReader(lab, WITHIN_S)
        self._firsts = count(1, 1_000_000)  # numbers of rows: no two writers have the same
        self._snapshot = lab.directory / "snapshots/disk"
        lab.start(within_s=WITHIN_S)
        for guest in lab.guests.values():
            guest.write("/etc/systemd/system/kagemusha.service.d/busy.conf", PATIENT_UNIT)
        lab.guests["db-01"].write("/root/cluster.toml", self._toml())

    def _toml(self) -> str:
        """The page's file with this lab's disks, route tables and devices."""
        text = (EXAMPLE / "cluster.toml").read_text()
        text = re.sub(r'"/dev/disk/by-id/[^"]*"', f'"{DISK}"', text)
        tables = ", ".join(f'"{each}"' for each in self.lab.world.route_tables)
        text = re.sub(r'"rtb-[^]]*', tables, text)
        for theirs, ours in OWN.items():
            assert theirs in text
            text = text.replace(theirs, ours)
        return text

    def type(self, *typed: Step) -> list[str]:
        """The output of each block on each node."""
        return [said for step in typed for said in self._reader.type(step)]

    def query(self, node: str, text: str) -> str:
        """What the server on a node answers."""
        argv = ("runuser", "-u", "postgres", "--", "psql", "-XAtqc", text)
        return self.lab.guests[node].run(*argv, within_s=WITHIN_S)

    def hierarchy(self, node: str) -> HierarchyView:
        """As the node sees it."""
        (found,) = GuestClient(self.lab.guests[node]).status().hierarchies
        return found

    def wait_owner(self, node: str) -> None:
        """Return once it is; it may have started nothing yet."""
        self._wait(lambda: self.hierarchy(node).owner == node, f"{node} owns it")

    def wait_in_service(self, node: str) -> None:
        """Return once all of it is."""

        def runs() -> bool:
            found = self.hierarchy(node)
            states = {each.nodes[node].state for each in found.resources}
            return found.owner == node and found.nodes[node].phase == "running" and states == {"ISP"}

        self._wait(runs, f"in service on {node}")

    def wait_whole(self, seen_by: str) -> None:
        """Return once both copies count, and the other node may take over."""

        def whole() -> bool:
            found = self.hierarchy(seen_by)
            return sorted(found.in_sync) == list(NODES) and found.nodes[OTHER[seen_by]].eligible

        self._wait(whole, "both copies are whole")

    def wait_granted(self, owner: str) -> None:
        """Return once the other node votes for it: a node that has just started doesn't, for `dead_after`."""

        def granted() -> bool:
            authority = self.hierarchy(owner).authority
            vote = authority.votes.get(OTHER[owner]) if authority is not None else None
            return vote is not None and vote.left_ms is not None

        self._wait(granted, f"{OTHER[owner]} votes for {owner}")

    def start_rows(self) -> Rows:
        """Begin to write through the virtual address; returns once some were stored."""
        rows = Rows(self.lab.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], next(self._firsts))
        rows.wait_more(3, WITHIN_S)
        return rows

    def missing(self, rows: Rows, node: str) -> list[int]:
        """Acknowledged rows that the server there lacks: must be none."""
        acknowledged = rows.acknowledged()
        found = set(self.query(node, "SELECT number FROM kept").split())
        return [each for each in acknowledged if str(each) not in found]

    def snapshot(self, of: str) -> None:
        """Keep a node's disk as it is at one moment, as EBS does."""
        disk = self.lab.guests[of].state
        self._snapshot.parent.mkdir(exist_ok=True)
        disk.trouble(Trouble.HANG)
        try:
            subprocess.run(("cp", "--sparse=always", disk.image, self._snapshot), check=True, timeout=60)
        finally:
            disk.trouble(Trouble.NONE)

    def attach_snapshot(self, node: str) -> str:
        """Give it to a node; its path there."""
        folder, name = self._snapshot.parent, self._snapshot.name
        subprocess.run(("tar", "-czSf", f"{name}.tgz", name), cwd=folder, check=True, timeout=WITHIN_S)
        serve = (
            sys.executable,
            "-m",
            "http.server",
            "--bind",
            CLIENTS[0],
            "--directory",
            str(folder),
            "8000",
        )
        server, guest = self.lab.vpc.spawn(*serve, log="snapshot.log"), self.lab.guests[node]
        try:
            wait_until(lambda: self.lab.vpc.run("ss", "-Hltn", "sport = 8000"), WITHIN_S, "it is served")
            guest.shell(FETCH.format(url=f"http://{CLIENTS[0]}:8000/{name}.tgz"), WITHIN_S)
        finally:
            server.stop()
        return f"/root/{name}"

    def log_tails(self) -> str:
        """What the agents and servers said last, and the ends of the lab's own logs."""
        said = [tails(self.lab.logs)]
        for name, guest in self.lab.guests.items():
            with suppress(Silent, subprocess.TimeoutExpired):
                said += [f"--- {name}", guest.run("sh", "-c", LAST_WORDS, check=False)]
        return "\n".join(said)

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(answered(condition), WITHIN_S, what, LOOK_S)
