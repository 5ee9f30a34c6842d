"""Tests that replace cluster nodes as the manual describes, while a client writes to a mirror.

The tests share one cluster and depend on their order.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.lab import image
from tests.lab.disk import some
from tests.lab.instances import DISK
from tests.lab.replacement_cluster import HIERARCHY, INSTALL, TAG, WAIT_TIMEOUT_S, ReplacementCluster
from tests.machines.client import now_s
from tests.machines.records import RecordWriter
from tests.packaging import build_cache
from tests.support.logs import LOGS

# The tests take a few minutes on an idle host.
pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_000)]

ADDRESS_OFFSET = 40  # Added to the old addresses to get those of the new instance, on the same subnets.
VOLUME = "/dev/disk/by-id/another-volume"  # A new EBS volume has a different device name.
CREATE_VOLUME_SYMLINK = f"""
echo 'KERNEL=="vda", SYMLINK="{VOLUME.removeprefix("/dev/")}"' >/etc/udev/rules.d/99-volume.rules
udevadm control --reload
udevadm trigger --settle /dev/vda
"""
SERVER = ("systemctl", "show", "--property", "InvocationID,ActiveState", "recorder")


@pytest.fixture(scope="module")
def shop(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[ReplacementCluster]:
    """Provide a cluster that is in service on db-01, with both replicas in sync."""
    (package,) = build_cache.current().glob("*.deb")
    (empty := tmp_path_factory.mktemp("files") / "empty").touch()
    try:
        lab = ReplacementCluster(package, empty)
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with lab:
        request.node.stash[LOGS] = lab.log_tails
        lab.set_up()
        yield lab


@pytest.fixture
def records(shop: ReplacementCluster) -> Iterator[RecordWriter]:
    """Provide a client that writes records throughout the test."""
    records = shop.start_records()
    yield records
    records.stop()


def test_instance_with_new_addresses_and_blank_disk_replaces_failed_node(
    shop: ReplacementCluster, records: RecordWriter
) -> None:
    shop.power_cut("db-01", some(seed=1))
    shop.wait_in_service("db-02")
    with _undisturbed(shop, records, "db-02"):
        shop.launch("db-01", ADDRESS_OFFSET)
        one, other = (each.address for each in shop.world.node("db-01").interfaces)
        shop.shell("db-02", f"kage node replace db-01 eni-0={one} eni-1={other} --set {TAG}.disk={VOLUME}")
        shop.start("db-01", timeout_s=WAIT_TIMEOUT_S)
        shop.shell("db-01", INSTALL + CREATE_VOLUME_SYMLINK)
        shop.join("db-01", invited_by="db-02")
        shop.wait_in_sync("db-02")
    assert shop.last_resync_kind("db-02", "db-01") == "full"
    _move(shop, records, "db-01")


def test_unextend_detaches_leg_and_extend_adds_node_again(
    shop: ReplacementCluster, records: RecordWriter
) -> None:
    """A mirror needs at least two nodes, so the test substitutes db-03, which has no instance."""
    with _undisturbed(shop, records, "db-01"):
        shop.shell("db-01", "kage node add db-03 eni-0=10.0.7.4 eni-1=10.0.15.4")
        shop.wait(lambda: len(shop.api("db-01").status().nodes) == 3, "the owner has restarted for it")
        shop.wait_in_service("db-01")
        shop.wait(lambda: shop.sees_alive("db-01", "db-02"), "it hears the other node")
        shop.shell("db-01", f"kage extend {HIERARCHY} db-03 --set {TAG}.disk={DISK}")
        shop.shell("db-01", f"kage unextend {HIERARCHY} db-02")
        # A target's leg is write-mostly. md lists it under the name of its wrapper, not of its NBD device.
        shop.wait(lambda: "(W)" not in shop.guests["db-01"].read("/proc/mdstat"), "its leg is detached")
        assert shop.hierarchy("db-01").in_sync == ["db-01"]
        records.wait_more(100, WAIT_TIMEOUT_S)
        shop.shell("db-01", f"kage extend {HIERARCHY} db-02 --set {TAG}.disk={DISK}")
        shop.shell("db-01", f"kage unextend {HIERARCHY} db-03")
        shop.wait_in_sync("db-01")
    _move(shop, records, "db-02")


@contextmanager
def _undisturbed(shop: ReplacementCluster, records: RecordWriter, owner: str) -> Iterator[None]:
    """Assert that the owner restarts no resource during the `with` block, and that writes continue
    afterwards.

    The longest write latency is only printed, because it depends on the load of the host.
    """
    records.wait_more(20, WAIT_TIMEOUT_S)
    since, server = now_s(), shop.guests[owner].run(*SERVER)
    mark = shop.api(owner).events(1)[-1].id
    yield
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert shop.guests[owner].run(*SERVER) == server
    events = [each for each in shop.api(owner).events(1_000) if each.id > mark]
    assert [each for each in events if each.action in {"restore", "remove", "recover"}] == []
    print(f"undisturbed for {now_s() - since:.0f} s: longest wait {records.longest_wait_s(since):.1f} s")


def _move(shop: ReplacementCluster, records: RecordWriter, node: str) -> None:
    """Switch over to `node`, and assert that it has every acknowledged record."""
    since = now_s()
    shop.shell(node, f"kage in-service {HIERARCHY} --node {node}")
    shop.wait_in_service(node)
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert shop.missing(records, node) == []
    print(f"move: longest wait {records.longest_wait_s(since):.1f} s; {len(records.acknowledged())} records")
    shop.wait_in_sync(node)
