"""Tests the discovery and the copying of a packaged application's files, and an upgrade of its package."""

import re
from collections.abc import Iterator

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.test_guarded_units import SharedDiskCluster, shell
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

CONFIG = f"""{CLUSTER_TABLES}
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.app]
kit = "systemd"
unit = "shop.service"
"""
# Each version changes the unit, the program and a conffile, and adds a conffile.
INSTALL = """#!/bin/sh -e
mkdir -p /opt/shop; cd /opt/shop
mkdir -p DEBIAN etc/shop/conf.d lib/systemd/system usr/bin
printf 'Package: shop\\nVersion: %s\\nArchitecture: all\\nMaintainer: t\\nDescription: t\\n' $1 \\
    >DEBIAN/control
printf '#!/bin/sh\\nexec sleep infinity # %s\\n' $1 >usr/bin/shop; chmod 755 usr/bin/shop
printf '# %s\\n[Service]\\nEnvironmentFile=-/etc/default/shop\\nExecStart=/usr/bin/shop\\n' $1 \\
    >lib/systemd/system/shop.service
printf 'server-id = 1\\nbind = 127.0.0.1\\n' >etc/shop/shop.conf
echo $1 | tee etc/shop/types >etc/shop/conf.d/$1.conf
find etc -type f -printf '/%p\\n' >DEBIAN/conffiles
dpkg-deb --build /opt/shop
dpkg --install --force-confold /opt/shop.deb
systemctl daemon-reload
"""


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require(SYSTEMD, program("dpkg-deb"))
    files = {"/usr/local/bin/install-shop": INSTALL}
    started = SharedDiskCluster(tmp_path_factory.mktemp("files"), CONFIG, files, "install-shop 9")
    try:
        started.start()
        started.wait_runs_on("db-01", "db-02")
        yield started
    finally:
        started.stop()


def ready(box: SystemdContainer, options: str = "") -> tuple[int, str]:
    """Run `kage ready` once the agents' cached result has expired, and return the exit code and output."""
    script = f"{'' if options else 'sleep 1.1;'} kage ready {options} 2>&1; echo $?"
    output, _, code = box.run("sh", "-c", script).rpartition("\n")
    return int(code), " ".join(output.split())


def check_declared_files_are_compared_by_default(cluster: Cluster) -> None:
    owner, standby = cluster.boxes.values()
    wait_until(lambda: ready(owner)[0] == 0, TIMEOUT_S, "the standby is ready", 0.1)
    shell(owner, "sed -i s/127.0.0.1/0.0.0.0/ /etc/shop/shop.conf; echo PASSWORD=hunter2 >/etc/default/shop")
    shell(owner, "chown daemon:adm /etc/default/shop; chmod 640 /etc/default/shop")
    shell(standby, "sed -i 's/id = 1/id = 2/' /etc/shop/shop.conf; echo old >/etc/shop/conf.d/extra.conf")
    code, output = ready(owner)
    assert code == 1
    assert "compare: the file /etc/default/shop" in output
    assert "compare: the file /etc/shop/shop.conf differs" in output
    assert "compare: the file /etc/shop/conf.d/extra.conf differs" in output


def check_copy_keeps_accepted_setting_and_makes_standby_ready(cluster: Cluster) -> None:
    owner, standby = cluster.boxes.values()
    assert ready(owner, "--accept /etc/shop/shop.conf:server_id")[0] == 0
    code, output = ready(standby, "--copy")
    assert (code, "nothing was changed" in output) == (1, True)
    assert "server-id = 2 -bind = 127.0.0.1 +bind = 0.0.0.0" in output
    code, output = ready(owner, "--copy /etc/default/shop /etc/hostname --yes")
    assert (code, "hunter2" in output, standby.run("cat", "/etc/hostname")) == (0, False, "db-02")
    assert standby.run("stat", "-c", "%U:%G %a", "/etc/default/shop") == "daemon:adm 640"
    assert "127.0.0.1" in standby.run("cat", "/etc/shop/shop.conf")
    assert ready(owner, "--copy --yes")[0] == 0
    assert standby.run("cat", "/etc/shop/shop.conf") == "server-id = 2\nbind = 0.0.0.0"
    assert shell(standby, "cat /var/lib/kagemusha/replaced-files/*/extra.conf") == "old"
    code, output = ready(owner)
    assert (code, output.startswith("shop owned by db-01 db-02 ready"), "note:" in output) == (0, True, False)
    logs = "".join(shell(box, "kage events --here; journalctl") for box in (owner, standby))
    assert ("/etc/default/shop" in logs, "hunter2" in logs) == (True, False)


def check_package_is_upgraded_on_standby_first(cluster: Cluster) -> None:
    first, second = cluster.boxes.values()
    second.run("install-shop", "10")
    shell(first, "echo edited >/etc/shop/types; mv /etc/shop/conf.d/9.conf /tmp")
    code, output = ready(first)
    assert (code, output.count(" differs"), "/types differs" in output) == (1, 2, True), output
    shell(first, "echo 9 >/etc/shop/types; mv /tmp/9.conf /etc/shop/conf.d")
    code, output = ready(first)
    assert code == 0, output
    assert "note: the package shop is newer on this standby (10) than on db-01 (9)" in output
    assert ready(first, "--diff") == (0, "No compared file differs.")
    first.run("kage", "switchover", "shop")
    code, output = ready(first)
    assert (code, "shop 9 on this standby, shop 10 on db-02" in output) == (1, True), output
    first.run("install-shop", "10")
    code, output = ready(first)
    assert (code, output.startswith("shop owned by db-02 db-01 ready"), "note:" in output) == (0, True, False)


def check_deleted_resource_names_the_removal_of_its_guard(cluster: Cluster) -> None:
    first, second = cluster.boxes.values()
    assert shell(first, "systemctl start shop; systemctl is-active shop || :") == "inactive"
    shell(second, "sed '/^.hierarchy/,$d' /etc/kagemusha/cluster.toml >/tmp/new.toml")
    second.run("kage", "stop", "shop", "--hierarchy")
    output = " ".join(shell(second, "kage config apply /tmp/new.toml 2>&1").split())
    assert "the start guard of shop.service stays on db-01, db-02" in output
    (removal,) = re.findall("rm -f .*? daemon-reload", output)
    assert removal in " ".join(shell(first, "kage doctor 2>&1 || :").split())
    assert shell(first, f"{removal}; systemctl start shop; systemctl is-active shop") == "active"


@pytest.mark.timeout(900)
def test_files_are_discovered_copied_and_upgraded(cluster: Cluster) -> None:
    """Each step builds on the previous one, so separate tests could not run on different workers."""
    check_declared_files_are_compared_by_default(cluster)
    check_copy_keeps_accepted_setting_and_makes_standby_ready(cluster)
    check_package_is_upgraded_on_standby_first(cluster)
    check_deleted_resource_names_the_removal_of_its_guard(cluster)
