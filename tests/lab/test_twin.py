"""Compares PostgreSQL on a real mirror, under a watchdog and with the default checks, with a plain guest."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from agent.guided.conventions import route_table_tag
from tests.apps.site import COMMAND_TIMEOUT_S, OWNER, TWIN, WITNESS, StepError, eventually, run_script
from tests.apps.twin.events import choose_story
from tests.apps.twin.sides import Service
from tests.apps.twin.story import Story
from tests.apps.twin.workloads import POSTGRESQL
from tests.lab import image
from tests.lab.instances import DISK, Instances
from tests.lab.lab import NODES, devices
from tests.lab.packaged_cluster import CLUSTER, CONFIG_FILE, SHARE_CONFIG
from tests.lab.postgresql_example import LONG_TIMEOUTS_DROP_IN, WAIT_TIMEOUT_S
from tests.lab.test_protect import ALLOW_CLIENTS, DISK_MB, INSTALL, TAG_TABLES
from tests.lab.uml import SoftdogGuest
from tests.machines.reference import VIRTUAL_ADDRESS, environment
from tests.packaging import build_cache
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

# These events depend most on the kernel, the mirror and the watchdog.
EVENTS = ("peak", "restart", "busy-cpu", "busy-disk", "low-memory", "switchover", "power-cut")
LISTEN = f"pg_conftool set listen_addresses '*'; {ALLOW_CLIENTS}; systemctl restart postgresql@15-main"
PROTECT = f"kage protect postgresql --name shop --mirror {DISK} --vip {VIRTUAL_ADDRESS} --yes"


class TwinInstances(Instances):
    """Two instances and a third guest without an agent, as the `Hosts` of a story. The VPC is the client."""

    def __init__(self):
        (package,) = build_cache.current().glob("*.deb")
        super().__init__(DISK_MB, {f"/root/{package.name}": package})
        self.nodes = (*NODES, TWIN)

    def _guest(self, name):
        return SoftdogGuest(name, self.vpc, self.directory, self.ROOT.image)

    def _devices(self, node):
        return devices("db-03") if node == TWIN else super()._devices(node)

    def _environment(self, node):
        return {} if node == TWIN else super()._environment(node)

    def set_up(self):
        """Start the database on every guest, and protect it on the nodes."""
        variables = [f"{name}={value}" for name, value in environment(OWNER).items()]
        tagging = (sys.executable, "-c", TAG_TABLES, *route_table_tag("shop"), *self.world.route_tables)
        self.vpc.run("env", *variables, *tagging)
        self.start(timeout_s=WAIT_TIMEOUT_S)
        self._require(self.nodes, f"{LISTEN}\n{POSTGRESQL.application.initialize}")
        self._require(NODES, INSTALL)
        for node in NODES:
            self.guests[node].write(
                "/etc/systemd/system/kagemusha.service.d/busy.conf", LONG_TIMEOUTS_DROP_IN
            )
        self.guests[OWNER].write(CONFIG_FILE, CLUSTER)
        self._require([OWNER], SHARE_CONFIG)
        self._require(NODES, "systemctl enable --now kagemusha")
        assert eventually(lambda: '"alive"' in self.run(OWNER, "kage nodes --json").output, WAIT_TIMEOUT_S)
        # An inconclusive check of the standby makes the command fail, and its message advises a repetition.
        self._require([OWNER], f"{PROTECT} || {PROTECT}")
        self._require(self.nodes, "sync")

    def _require(self, nodes, script):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: self.run(node, script).require(node, script), nodes))

    def run(self, node, script, timeout_s=COMMAND_TIMEOUT_S):
        if node == WITNESS:
            return run_script(self.vpc.run, script, timeout_s)
        if not self.guests[node].on:
            raise StepError(f"{node} has been reset")
        result = run_script(self.guests[node].run, script, timeout_s)
        self.note(f"{node}$ {script}\n{result.output}")
        return result

    def note(self, text):
        print(time.strftime("%H:%M:%S"), text, flush=True)

    def address_holder(self, address):
        running = [node for node in NODES if self.guests[node].on]
        holders = [node for node in running if self.guests[node].run("ip", "address", "show", "to", address)]
        return holders[0] if len(holders) == 1 else None

    def cut_power(self, node):
        self.power_cut(node)

    def boot(self, node):
        self.start(node, timeout_s=WAIT_TIMEOUT_S)

    def confined(self, _node):
        return nullcontext()  # A guest has one processor, and its own memory and disks.


@pytest.fixture
def lab(request):
    try:
        instances = TwinInstances()
    except image.LabUnavailableError as error:
        pytest.skip(str(error))
    with instances:
        request.node.stash[LOGS] = instances.log_tails
        yield instances


def test_mirrored_database_is_never_worse_off_than_its_twin(lab):
    lab.set_up()
    story = Story(lab, [Service("shop", POSTGRESQL, VIRTUAL_ADDRESS)], lab.note)
    story.run(choose_story(1, EVENTS))
    assert [str(outcome) for outcome in story.outcomes if outcome.faults] == []
    assert all(guest.on for guest in lab.guests.values())
    owner = lab.guests[lab.address_holder(VIRTUAL_ADDRESS)]
    assert "/dev/watchdog" in owner.shell("ls -l /proc/[0-9]*/fd 2>/dev/null || :")
