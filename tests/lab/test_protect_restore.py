"""From `kage protect --backup-every` to restores of PostgreSQL, on Debian instances with the package."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from agent.backups.restore.account import device_link
from tests.lab.cluster import GuestClient
from tests.lab.disk import Disk
from tests.lab.guest import Guest
from tests.lab.instances import Instances
from tests.lab.page import steps
from tests.lab.postgresql_example import EXAMPLE, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.rows import SETUP
from tests.lab.snapshot_disks import HOLD_SNAPSHOT, GuestWithSpares, SnapshotDisks
from tests.lab.test_protect import form_cluster, shop
from tests.lab.uml import InstalledGuest
from tests.machines.machine import wait_until
from tests.machines.reference import false_on_api_error

__all__ = ["shop"]
pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

FIRST, ROOT = "db-01", "/mnt/postgresql"
LINK_AT_BOOT = "/etc/tmpfiles.d/volume.conf"


class InstanceWithSpares(GuestWithSpares, InstalledGuest):
    """An installed guest with spare disks, and with a watchdog that can be stopped."""

    kernel_options = ("softdog.nowayout=0",)


class BackedUpInstances(SnapshotDisks, Instances):
    """Instances whose blank disks are volumes that fake AWS can snapshot."""

    def _guest(self, name: str) -> Guest:
        return InstanceWithSpares(name, self.vpc, self.directory, self.ROOT.image)

    def _guest_of(self, node: str) -> Guest:
        return self.guests[node]

    def _replica_disk(self, node: str) -> Disk:
        return self.guests[node].state

    def attach_volumes(self) -> str:
        """Give each running guest a new volume, and return the value of `--mirror`."""
        self._replace_replicas()
        self.cloud.set_faults(HOLD_SNAPSHOT)
        for node, volume in self._replicas.items():
            self.guests[node].write(LINK_AT_BOOT, f"L {device_link(volume)} - - - - /dev/vda\n")
            self.guests[node].run("systemd-tmpfiles", "--create", LINK_AT_BOOT)
        return ",".join(f"{node}={device_link(volume)}" for node, volume in self._replicas.items())

    def replace_instances(self) -> None:
        """Power off both guests, give them new disks, and delete the former cluster's votes."""
        for node in self.guests:
            self.power_cut(node)
            self.guests[node] = self._guest(node)
            self._prepare_disks(self.guests[node])
        arbiter = partial(self.cloud.call, "dynamodb", TableName="kagemusha")
        for item in arbiter("scan")["Items"]:
            arbiter("delete_item", Key={"id": item["id"]})

    def serve_until(self, condition: Callable[[], object]) -> None:
        """Provide the data of snapshots and volumes until a condition holds."""
        wait_until(
            false_on_api_error(lambda: self._serve() or condition()), WAIT_TIMEOUT_S, "it is done", 1.0
        )

    def kage(self, words: str, answer: str = "", code: int = 0) -> str:
        """Run a command on the first node, type an answer, and return the output."""
        script = f"echo {answer} | /root/kage {words} 2>&1 && echo 0 || echo $?"
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(self.guests[FIRST].shell, script, WAIT_TIMEOUT_S)
            self.serve_until(result.done)
        text, _, actual = result.result().strip().rpartition("\n")
        print(f"$ kage {words}\n{text}", flush=True)
        assert actual == str(code), text
        return text


def protect(shop: PostgresqlExample, sql: str) -> None:
    """Form the cluster, run SQL, protect the database, and wait for the first scheduled backup."""
    lab = shop.lab
    form_cluster(shop)
    shop.run_steps(steps((EXAMPLE / "README.md").read_text())[0])
    shop.query(FIRST, sql)
    lab.kage(f"protect postgresql --mirror {lab.attach_volumes()} --backup-every 744h", "y")
    lab.serve_until(lambda: "backup_timestamp_seconds{" in GuestClient(lab.guests[FIRST]).metrics())


@pytest.mark.parametrize("shop", [BackedUpInstances], indirect=True)
def test_first_backup_outlasts_its_filesystem_and_then_both_nodes(shop: PostgresqlExample) -> None:
    lab = shop.lab
    protect(shop, f"{SETUP}; INSERT INTO kept VALUES (1)")
    (backup,) = lab.images
    lab.kage("stop postgresql-filesystem --above")
    lab.guests[FIRST].shell("dd if=/dev/zero of=$(echo /dev/md/*) bs=1M count=1 conv=fsync")
    lab.kage("stop postgresql --hierarchy")
    assert "ERASED" in lab.kage("mirror restore postgresql --new-filesystem", "postgresql")
    assert shop.query(FIRST, "SELECT number FROM kept").split() == ["1"]

    lab.replace_instances()
    shop = PostgresqlExample(lab)
    protect(shop, "SELECT 1")
    assert backup in lab.kage("mirror backups")
    assert "--backup" in lab.kage("mirror restore postgresql", "postgresql", code=1)
    lab.kage(f"mirror restore postgresql --backup {backup}", "postgresql")
    assert shop.query(FIRST, "SELECT number FROM kept").split() == ["1"]
