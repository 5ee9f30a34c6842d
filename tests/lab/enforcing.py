"""Two instances that enforce Debian's SELinux policy, with Apache, PostgreSQL and this checkout's package.

`selinux_image.py` describes the policy.
"""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab import image, selinux_image
from tests.lab.cluster import GuestClient
from tests.lab.guest import Guest
from tests.lab.instances import Instances
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S
from tests.lab.qemu import Card
from tests.lab.test_protect import AGENT_FOR_GUESTS, DISK_MB, KAGE_FOR_GUESTS
from tests.lab.uml import SoftdogGuest
from tests.machines.machine import wait_until
from tests.machines.reference import false_on_api_error
from tests.support.logs import LOGS

_CLUSTER = """
[cluster]
name = "shop"
heartbeat_interval = "2s"
dead_after = "30s"
startup_grace = "300s"
key_file = "/etc/kagemusha/cluster.key"
{quorum}

[comm_path.eni-0]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"
"""
NO_QUORUM = 'quorum = "none"'  # This saves the processor time of the AWS SDK.
WITH_ARBITER = """quorum = "majority"
arbiter_silence = "120s"

[arbiter]
kind = "dynamodb"
table = "kagemusha"

[watchdog]
device = "/dev/watchdog"
"""
_DROP_IN = (
    "[Service]\nExecStart=\nExecStart=/usr/local/bin/agent agent\nTimeoutStartSec=600s\nWatchdogSec=0\n"
)
# The lab writes its settings into the image from outside, so they have no label yet.
_START_AGENT = """
[ "$(getenforce)" = Enforcing ]
restorecon -R /etc/systemd/system.conf.d /etc/kagemusha /usr/local/bin /usr/lib/systemd/system
systemctl enable --now kagemusha-softdog kagemusha
"""


class EnforcingGuest(SoftdogGuest):
    """An installed guest whose kernel has SELinux enabled."""

    def _options(self, cards: tuple[Card, ...]) -> tuple[str, ...]:
        every_denial = ("log_buf_len=4M", "sysctl.kernel.printk_ratelimit=0")
        return (*super()._options(cards), "selinux=1", "mem=1200M", *every_denial)  # semodule needs memory.


class EnforcingInstances(Instances):
    """A context manager that provides the instances. Apache, PostgreSQL and the agent are not enabled."""

    GUEST: type[EnforcingGuest] = EnforcingGuest

    def __init__(self, disk_mb: int = DISK_MB) -> None:
        self._packaged_root = selinux_image.prepare_packaged()
        super().__init__(disk_mb, {})

    def _guest(self, name: str) -> Guest:
        return self.GUEST(name, self.vpc, self.directory, self._packaged_root)

    def attempt(self, node: str, script: str) -> tuple[int, str]:
        """Run a script until its first failure, and print and return its exit code and output."""
        wrapper = 'bash -ec "$0" 2>&1; echo -n " $?"'
        output = self.guests[node].run("bash", "-c", wrapper, script, timeout_s=2 * WAIT_TIMEOUT_S)
        text, _, code = output.rpartition(" ")
        print(f"{node}$ {script.strip()}\n{text}[exit code {code}]", flush=True)
        return int(code), text

    def run(self, node: str, script: str) -> str:
        """Run a script that must succeed, and print and return its output."""
        code, text = self.attempt(node, script)
        assert code == 0, text
        return text

    def run_everywhere(self, script: str) -> list[str]:
        """Run a script that must succeed on all nodes at once, and return the output of each."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda node: self.run(node, script), self.nodes))

    def list_denials(self, node: str) -> list[str]:
        """Return the denials that the node's kernel has enforced and logged since its boot."""
        lines = self.guests[node].run("dmesg").splitlines()
        return [line for line in lines if "avc:  denied" in line and "permissive=0" in line]

    def form_cluster(self, quorum: str = NO_QUORUM) -> None:
        """Boot the nodes, and start a cluster without hierarchies. `quorum` may also be WITH_ARBITER."""
        self.start(timeout_s=WAIT_TIMEOUT_S)
        key = secrets.token_hex(32)
        for guest in self.guests.values():
            guest.write("/etc/kagemusha/cluster.toml", _CLUSTER.format(quorum=quorum))
            guest.write("/etc/kagemusha/cluster.key", f"{key}\n", 0o400)
            guest.write("/usr/local/bin/kage", KAGE_FOR_GUESTS, 0o755)
            guest.write("/usr/local/bin/agent", AGENT_FOR_GUESTS, 0o755)
            guest.write("/usr/lib/systemd/system/kagemusha.service.d/lab.conf", _DROP_IN)
        self.run_everywhere(_START_AGENT)
        connected = false_on_api_error(self._are_connected)
        wait_until(connected, WAIT_TIMEOUT_S, "the agents are connected", POLL_INTERVAL_S)

    def _are_connected(self) -> bool:
        peers = [peer for guest in self.guests.values() for peer in GuestClient(guest).status().nodes]
        return all(peer.standing in {"self", "alive"} for peer in peers)


@contextmanager
def open_lab(
    request: pytest.FixtureRequest, kind: type[EnforcingInstances] = EnforcingInstances
) -> Iterator[EnforcingInstances]:
    """Provide powered-off instances to a fixture, or skip its test if their image is not built."""
    try:
        lab = kind()
    except image.LabUnavailableError as error:
        pytest.skip(str(error))
    with lab:
        request.node.stash[LOGS] = lab.log_tails
        yield lab
