"""Tests, under real agents and systemd, hierarchies whose data would stay behind."""

from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.applications import PODMAN_FILES
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.test_config_files import ready
from tests.systemd.test_guarded_units import SharedDiskCluster, shell
from tests.systemd.unit_cluster import CLUSTER_TABLES

pytestmark = pytest.mark.timeout(900)

CONFIG = f"""{CLUSTER_TABLES}
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.app]
"""
UNIT = "[Service]\nStateDirectory=shop\nCacheDirectory=shop\nLogsDirectory=shop\nExecStart=sleep infinity"
CONTAINER = """kit = "container"
name = "shop"
image = "localhost/shop:1"
command = ["/bin/sleep", "infinity"]
options = ["--volume=/usr:/usr:ro"]
"""
BUILD_IMAGE = """mkdir /tmp/image; cd /tmp/image; ln -s usr/bin usr/lib usr/lib64 .; tar -cf ../image.tar .
podman import --change 'VOLUME /data' --change 'VOLUME /var/cache/shop' ../image.tar localhost/shop:1"""


def test_state_is_a_problem_that_stops_nothing_until_it_is_accepted(tmp_path: Path) -> None:
    require(SYSTEMD)
    config = f'{CONFIG}kit = "systemd"\nunit = "shop.service"\n'
    cluster = SharedDiskCluster(tmp_path, config, {"/etc/systemd/system/shop.service": UNIT}, "true")
    try:
        cluster.start()
        cluster.wait_runs_on("db-01", "db-02")
        owner, standby = cluster.boxes.values()
        pid = owner.unit_property("shop", "MainPID")
        shell(owner, "date | tee /var/cache/shop/page /var/log/shop/current /var/lib/shop/shop.pid")
        wait_until(lambda: ready(owner)[0] == 0, TIMEOUT_S, "the standby is ready", 0.1)

        shell(owner, "date >/var/lib/shop/orders")
        code, output = ready(owner)
        assert (code, output.count("[data-stays-behind]")) == (1, 1), output
        assert "kage ready shop --accept /var/lib/shop" in output
        assert "/var/lib/shop" in shell(owner, "! kage switchover shop 2>&1")
        shell(owner, """(cat /etc/kagemusha/cluster.toml; echo 'check_interval = "7s"') >/tmp/new.toml""")
        owner.run("kage", "config", "apply", "/tmp/new.toml")
        assert owner.unit_property("shop", "MainPID") == pid

        owner.run("kage", "switchover", "shop", "--node", "db-02")
        shell(standby, "date >/var/lib/shop/orders")
        assert "keeps state in /var/lib/shop on db-02" in ready(owner)[1]
        assert ready(owner, "--accept /var/lib/shop")[0] == 0
        code, output = ready(owner)
        assert code == 0, output
    finally:
        cluster.stop()


@pytest.mark.long
def test_volume_of_an_image_without_a_mount_is_a_problem(tmp_path: Path) -> None:
    require(SYSTEMD, program("podman"))
    cluster = SharedDiskCluster(tmp_path, CONFIG + CONTAINER, PODMAN_FILES, BUILD_IMAGE)
    try:
        cluster.start()
        owner = cluster.boxes[cluster.wait_agreed()]
        wait_until(lambda: "volume /data" in ready(owner)[1], TIMEOUT_S, "the volume is reported", 0.1)
        assert "/var/cache" not in ready(owner)[1]
        assert ready(owner, "--accept /data")[0] == 0
        assert "data-stays-behind" not in ready(owner)[1]
    finally:
        cluster.stop()
