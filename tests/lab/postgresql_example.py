"""Harness that builds the cluster of examples/postgresql from its pages, and writes to its database."""

import re
import subprocess
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from agent.api.reports import HierarchyView
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.cluster import GuestClient
from tests.lab.guest import Guest
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES
from tests.lab.page import PageRunner, Step
from tests.lab.rows import PORT, RowWriter
from tests.machines import cloud
from tests.machines.logs import tails
from tests.machines.machine import PROJECT, CommandFailedError, wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS, false_on_api_error

OTHER = dict(zip(NODES, reversed(NODES), strict=True))
EXAMPLE = PROJECT / "examples/postgresql"
WAIT_TIMEOUT_S = 600.0  # Allows for a heavily loaded host; an idle host needs a tenth of this.
POLL_INTERVAL_S = (
    3.0  # Long, because an agent that serves a request takes priority over everything else in its guest.
)
# Longer timeouts for a loaded host, and the second watchdog device, because the first depends on the host.
REPLACEMENTS = {
    'preset = "conservative"': (
        'heartbeat_interval = "2s"\ndead_after = "30s"\narbiter_silence = "120s"\nstartup_grace = "300s"'
    ),
    '"/dev/watchdog"': '"/dev/watchdog1"',
    'kit = "filesystem"': 'kit = "filesystem"\ntimeouts = { quick_check = "120s" }',
    'kit = "postgresql"': 'kit = "postgresql"\ntimeouts = { quick_check = "120s" }',
}
# An agent in a guest has been seen to stall for ten seconds while it imported the AWS SDK.
LONG_TIMEOUTS_DROP_IN = "[Service]\nWatchdogSec=60s\nTimeoutStartSec=600s\n"
LOG_TAIL_COMMAND = "journalctl --no-pager --lines 150; tail -n 20 /var/log/postgresql/*.log"


def adapt_to_lab(text: str, lab: Instances) -> str:
    """Return an example's TOML with the lab's disks, route tables, AWS endpoint, watchdog and timeouts."""
    text = re.sub(r'"/dev/disk/by-id/[^"]*"', f'"{DISK}"', text)
    tables = ", ".join(f'"{table}"' for table in lab.world.route_tables)
    text = re.sub(r'"rtb-[^]]*', tables, text)
    text = re.sub(r'"[^"]*\.amazonaws\.com:443"[^]]*', f'"{cloud.ADDRESS}:{cloud.PORT}"', text)
    for original, replacement in REPLACEMENTS.items():
        text = text.replace(original, replacement)
    return text


class RetryingPageRunner(PageRunner):
    """A page runner that retries `kage check` when a check times out on a busy host, as its message
    advises.
    """

    def run_on(self, guest: Guest, text: str) -> str:
        """Run a shell block in one guest and return its output. Try `kage check` up to three times if it
        times out.
        """
        for _ in range(2):
            try:
                return super().run_on(guest, text)
            except CommandFailedError as failed:
                if not text.startswith("kage check\n") or "the check timed out after" not in str(failed):
                    raise
        return super().run_on(guest, text)


class PostgresqlExample:
    """The cluster of examples/postgresql on two fresh instances, with helpers to build, query and monitor
    it.
    """

    def __init__(self, lab: Instances) -> None:
        self.lab, self._runner = lab, RetryingPageRunner(lab, WAIT_TIMEOUT_S)
        self._first_numbers = count(1, 1_000_000)  # Gives each writer its own range of row numbers.
        lab.start(timeout_s=WAIT_TIMEOUT_S)
        for guest in lab.guests.values():
            guest.write("/etc/systemd/system/kagemusha.service.d/busy.conf", LONG_TIMEOUTS_DROP_IN)
        text = (EXAMPLE / "cluster.toml").read_text()
        assert all(original in text for original in REPLACEMENTS)
        lab.guests["db-01"].write("/root/cluster.toml", adapt_to_lab(text, lab))

    def run_steps(self, *steps: Step) -> list[str]:
        """Run shell blocks from the documentation in order, and return the output of each block on each
        node.
        """
        return [output for step in steps for output in self._runner.run_step(step)]

    def query(self, node: str, text: str) -> str:
        """Run SQL with psql on a node, and return the output."""
        argv = ("runuser", "-u", "postgres", "--", "psql", "-XAtqc", text)
        return self.lab.guests[node].run(*argv, timeout_s=WAIT_TIMEOUT_S)

    def hierarchy(self, node: str) -> HierarchyView:
        """Return the status of the cluster's only hierarchy, as the node reports it."""
        (found,) = GuestClient(self.lab.guests[node]).status().hierarchies
        return found

    def wait_owner(self, node: str) -> None:
        """Wait until the node owns the hierarchy. It may not have started any resource yet."""
        self._wait(lambda: self.hierarchy(node).owner == node, f"{node} owns the hierarchy")

    def wait_in_service(self, node: str) -> None:
        """Wait until every resource of the hierarchy is in service and protected (ISP) on the node."""

        def runs() -> bool:
            found = self.hierarchy(node)
            states = {resource.nodes[node].state for resource in found.resources}
            return found.owner == node and found.nodes[node].phase == "running" and states == {"ISP"}

        self._wait(runs, f"in service on {node}")

    def wait_in_sync(self, seen_by: str) -> None:
        """Wait until both replicas are in sync and the peer of `seen_by` is eligible to take over."""

        def in_sync() -> bool:
            found = self.hierarchy(seen_by)
            return sorted(found.in_sync) == list(NODES) and found.nodes[OTHER[seen_by]].eligible

        self._wait(in_sync, "both replicas are in sync")

    def wait_granted(self, owner: str) -> None:
        """Wait until the standby grants the owner a lease. A node grants none for `dead_after` after it
        starts.
        """

        def granted() -> bool:
            authority = self.hierarchy(owner).authority
            vote = authority.votes.get(OTHER[owner]) if authority is not None else None
            return vote is not None and vote.left_ms is not None

        self._wait(granted, f"{OTHER[owner]} votes for {owner}")

    def start_rows(self) -> RowWriter:
        """Start a client that inserts numbered rows through the virtual IP address, and wait for three of
        them.
        """
        rows = RowWriter(self.lab.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], next(self._first_numbers))
        rows.wait_more(3, WAIT_TIMEOUT_S)
        return rows

    def missing(self, rows: RowWriter, node: str) -> list[int]:
        """Return the numbers of the acknowledged rows that are missing from the database on `node`."""
        acknowledged = rows.acknowledged()
        found = set(self.query(node, "SELECT number FROM kept").split())
        return [number for number in acknowledged if str(number) not in found]

    def log_tails(self) -> str:
        """Return the last lines of the lab's logs, and of each guest's journal and PostgreSQL log."""
        sections = [tails(self.lab.logs)]
        for name, guest in self.lab.guests.items():
            with suppress(GuestUnresponsiveError, subprocess.TimeoutExpired):
                sections += [f"--- {name}", guest.run("sh", "-c", LOG_TAIL_COMMAND, check=False)]
        return "\n".join(sections)

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, POLL_INTERVAL_S)
