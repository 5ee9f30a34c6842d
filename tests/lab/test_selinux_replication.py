"""Tests that a confined database does not break its mirror's replication under Debian's policy.

Linux 6.1 lacks the kernel's own fix. Without an I/O scheduler, it sends NBD requests in the context of the
process that does the I/O, as later kernels do. The tests share a cluster, and each continues from the state
in which the previous one has left it.
"""

from collections.abc import Iterator

import pytest

from recovery_kits.mirror.replication.denials import DENIAL_REASON
from recovery_kits.mirror.server.identity import CONNECTION_NAME
from tests.lab import kernels
from tests.lab.cluster import GuestClient
from tests.lab.enforcing import EnforcingGuest, EnforcingInstances, open_lab
from tests.lab.instances import DISK
from tests.lab.mirror_lab import live_pids
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S
from tests.lab.selinux_image import AGENT_TYPE
from tests.machines.machine import wait_until
from tests.machines.reference import false_on_api_error

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

SOURCE, TARGET = "db-01", "db-02"
DATA = "/var/lib/postgresql/15/main"
HIERARCHY = f"""
[hierarchy.shop]
nodes = ["{SOURCE}", "{TARGET}"]

[hierarchy.shop.resource.data]
kit = "mirror"
disk = "{DISK}"
tls = false
bitmap_chunk_kib = 16384
"""
CREATE_MIRROR = """
cat /etc/kagemusha/cluster.toml /root/hierarchy.toml >/root/cluster.toml
kage config apply /root/cluster.toml --timeout 200s
kage mirror create data db-01 --mkfs ext4
"""
START_DATABASE = f"""
mount /dev/md/data {DATA}
systemctl start postgresql@15-main
ps -C postgres -o label= | grep -q postgresql_t
"""
CREATE_DATABASE = f"""
mount /dev/md/data /mnt
cp --archive {DATA}/. /mnt
umount /mnt
{START_DATABASE}
runuser -u postgres -- psql -Xqc 'CREATE TABLE kept (number int)'
"""
RESTART_WITH_TLS = f"""
systemctl stop postgresql@15-main
umount {DATA}
kage stop shop --hierarchy
sed -i 's/^tls = .*/tls = true/' /root/cluster.toml
kage config apply /root/cluster.toml --timeout 200s
kage start shop --hierarchy
{START_DATABASE}
"""
WRITE = """
for pid in /sys/block/nbd*/pid; do echo none >"${pid%pid}queue/scheduler"; done
yes 'INSERT INTO kept VALUES (1);' | head -n 100 | runuser -u postgres -- psql -Xq -v ON_ERROR_STOP=1
"""
# The lab's policy enforces nothing on the agent, which would hide a refusal of the label.
ENFORCE_ON_AGENT = "cd /root; semodule --cil --extract lab; sed -i /typepermissive/d lab.cil"
LOAD_MODULES = f"(allow {AGENT_TYPE} unlabeled_t (system (module_load)))"  # They come from the host.
CONFINE_KERNEL = "(constrain (tcp_socket (name_connect)) (neq t1 kernel_t))"  # As in RHEL 10.
REFUSE_CONNECTION = "(constrain (unix_stream_socket (connectto)) (neq t2 kernel_t))"
REFUSE_LABEL = f"(constrain (process (setsockcreate)) (neq t1 {AGENT_TYPE}))"
FIND_RELAYS = "pgrep --full 'mirror/rela[y]'"
DENIAL = DENIAL_REASON.partition("; see ")[0]  # The path of the manual depends on the installation.
RECONNECTED = "reconnected to the disk server"
RESYNCED = "is in sync again"


class StableGuest(EnforcingGuest):
    suite = kernels.STABLE_SUITE


class Cluster(EnforcingInstances):
    """Instances with a mirror, on which the source runs a confined PostgreSQL."""

    GUEST = StableGuest

    def set_up(self):
        self.form_cluster()
        self.run_everywhere("echo AUTO -all >>/etc/mdadm/mdadm.conf")
        self.run(SOURCE, ENFORCE_ON_AGENT)
        self.add_rule(LOAD_MODULES)
        self.guests[SOURCE].write("/root/hierarchy.toml", HIERARCHY)
        self.run(SOURCE, CREATE_MIRROR)
        self.wait_leg("in-sync")
        self.run(SOURCE, CREATE_DATABASE)

    def add_rule(self, rule):
        self.run(SOURCE, f"echo '{rule}' >>/root/lab.cil; semodule --install /root/lab.cil")

    def wait(self, condition, description):
        wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, POLL_INTERVAL_S)

    def wait_leg(self, state):
        def has_state():
            legs = [mirror.leg(TARGET) for mirror in GuestClient(self.guests[SOURCE]).mirrors()]
            return [leg and leg.state for leg in legs] == [state]

        self.wait(has_state, f"the leg is {state}")

    def count_logged(self, text):
        return self.guests[SOURCE].run("journalctl", "--unit", "kagemusha").count(text)

    def reconnect(self):
        """End the connection on the target, and wait until the source has replaced it."""
        before = self.count_logged(RECONNECTED)
        for _ in range(3):  # If a busy target answers too late, the source resyncs it instead.
            self._end_connection()
            if self.count_logged(RECONNECTED) > before:
                return
        pytest.fail("the source has not reconnected")

    def _end_connection(self):
        def count_returns():
            return self.count_logged(RECONNECTED) + self.count_logged(RESYNCED)

        before = count_returns()
        self.guests[TARGET].run("kill", "-KILL", *live_pids(self.guests[TARGET], CONNECTION_NAME))
        self.wait(lambda: count_returns() > before, "the leg has returned")
        self.wait_leg("in-sync")

    def uses_relay(self):
        return self.attempt(SOURCE, FIND_RELAYS)[0] == 0

    def is_denied(self):
        return "(result -13)" in self.guests[SOURCE].run("dmesg")

    def write_undisturbed(self):
        self.run(SOURCE, WRITE)
        assert not self.is_denied()


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with open_lab(request, Cluster) as cluster:
        cluster.set_up()
        yield cluster


def test_direct_connection_and_its_replacement_carry_confined_writes(cluster: Cluster) -> None:
    cluster.write_undisturbed()
    cluster.reconnect()
    cluster.write_undisturbed()
    assert not cluster.uses_relay()


def test_relay_replaces_direct_connection_if_policy_confines_the_kernel(cluster: Cluster) -> None:
    cluster.add_rule(CONFINE_KERNEL)
    cluster.reconnect()
    cluster.write_undisturbed()
    assert cluster.uses_relay()


def test_encrypted_connection_carries_confined_writes(cluster: Cluster) -> None:
    cluster.run(SOURCE, RESTART_WITH_TLS)
    cluster.wait_leg("in-sync")
    cluster.write_undisturbed()


def test_relay_starts_if_policy_denies_connections_to_the_label(cluster: Cluster) -> None:
    cluster.add_rule(REFUSE_CONNECTION)
    cluster.run(SOURCE, "echo mq-deadline | tee /sys/block/nbd*/queue/scheduler")  # This avoids the fault.
    cluster.reconnect()
    cluster.reconnect()  # The first reconnection may have used a spare relay, whose socket has the label.
    assert any("connectto" in denial for denial in cluster.list_denials(SOURCE))


def test_status_names_selinux_if_policy_refuses_the_label(cluster: Cluster) -> None:
    """This is also the negative control: without the label, the same writes break the connection."""
    cluster.add_rule(REFUSE_LABEL)
    cluster.reconnect()
    cluster.guests[SOURCE].spawn("bash", "-ec", WRITE, log="writes")
    cluster.wait(cluster.is_denied, "a write is denied")
    cluster.wait(lambda: DENIAL in cluster.run(SOURCE, "kage mirror status || :"), "it is named")
    assert cluster.count_logged(DENIAL) == 1
