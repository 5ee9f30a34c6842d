"""Tests a rolling upgrade from 0.7.0, and the way back, with a hierarchy that has only the required keys."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.released.checkout import checkout
from tests.support.capabilities import SYSTEMD, require
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.test_config_files import ready
from tests.systemd.test_guarded_units import SharedDiskCluster, shell
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

RELEASE = "298fcbfc"
CONFIG = f"""{CLUSTER_TABLES}
[hierarchy.shop]
nodes = ["db-01", "db-02"]
[hierarchy.shop.resource.data]
kit = "filesystem"
device = "/mnt/disk/shop"
mount_point = "/srv/shop"
type = "none"
options = "bind"
[hierarchy.shop.resource.app]
kit = "systemd"
depends_on = ["data"]
unit = "shop.service"
"""
UNIT = "[Service]\nConfigurationDirectory=shop\nExecStart=sleep infinity"
USE_RELEASE = "/etc/systemd/system/kagemusha.service.d/release.conf"
GUARD = "/etc/systemd/system/shop.service.d/zz-kagemusha-shop.service.conf"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    require(SYSTEMD)
    files = {
        "/etc/systemd/system/shop.service": UNIT,
        "/etc/shop/shop.conf": "open = yes",
        USE_RELEASE: f"[Service]\nEnvironment=PYTHONPATH={checkout(RELEASE)}",
    }
    started = SharedDiskCluster(tmp_path, CONFIG, files, "mkdir -p /mnt/disk/shop /srv/shop")
    try:
        started.start()
        started.wait_runs_on("db-01", "db-02")
        yield started
    finally:
        started.stop()


def install(cluster: Cluster, box: SystemdContainer, *, is_release: bool) -> None:
    """Restart a node's agent in the other release, and wait until its guard is as that release wants it."""
    old, new = (f"{USE_RELEASE}.off", USE_RELEASE) if is_release else (USE_RELEASE, f"{USE_RELEASE}.off")
    shell(box, f"mv {old} {new}; systemctl daemon-reload; systemctl restart kagemusha")
    wait_until(lambda: box.path(GUARD).exists() != is_release, TIMEOUT_S, "the guard has changed", 0.2)
    assert cluster.wait_agreed() == "db-01"


def plan(box: SystemdContainer, version: str) -> str:
    return box.run("kage", "upgrade", "--plan", f"kagemusha_{version}-1+py3.11_amd64.deb")


def wait_until_ready(box: SystemdContainer) -> None:
    wait_until(lambda: ready(box)[0] == 0, TIMEOUT_S, "the standby is ready", 0.2)


def test_upgrade_and_downgrade_change_the_defaults_without_a_restart(cluster: Cluster) -> None:
    owner, standby = cluster.boxes.values()
    invocation = owner.unit_property("shop.service", "InvocationID")
    output = plan(owner, "0.8.0")
    assert "will get a start guard for shop.service" in output
    assert "/etc/shop/**" in output

    install(cluster, owner, is_release=False)  # The plan's order would not test the older standby.
    wait_until_ready(owner)
    install(cluster, standby, is_release=False)
    wait_until_ready(owner)
    assert shell(standby, "systemctl start shop; systemctl is-active shop || :") == "inactive"
    shell(owner, "echo 'open = no' >/etc/shop/shop.conf")
    code, output = ready(owner)
    assert (code, "/etc/shop/shop.conf differs" in output) == (1, True), output
    ready(owner, "--copy --yes")

    output = plan(owner, "0.7.0")
    assert "Add before downgrading: guard = true in [hierarchy.shop.resource.app]" in output
    assert 'Add before downgrading: compare = ["/etc/shop/**"' in output
    for box in (standby, owner):
        install(cluster, box, is_release=True)
        wait_until_ready(owner)

    assert owner.unit_property("shop.service", "InvocationID") == invocation
    assert owner.unit_property("shop.service", "ActiveState") == "active"
    assert "config-apart" not in owner.run("kage", "events", "--json")
