"""Tests the 0.3.0 invocations of `kage protect` beside an agent of that release, and after its command."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.released.checkout import checkout
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd import test_used_files
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.test_config_files import ready
from tests.systemd.test_guarded_units import DATA, QUERY, VERSION, SharedDiskCluster, shell
from tests.systemd.test_protect import UNIT, protect
from tests.systemd.test_protect_application import DRIVER, kage
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

RELEASE = "6b329d11"
FILES = {"/etc/systemd/system/app.service": UNIT.format("/bin/sleep infinity")}
SETUP = f"""
rm -rf /etc/postgresql/* {DATA}
pg_createcluster {VERSION} main -- --no-sync
systemctl enable --now postgresql app
mkdir -p /mnt/disk/mirror /mnt/disk/unused /srv/mirror /mnt/db
"""
PROTECT = "protect postgresql --hierarchy db --mirror /dev/none --yes --json"


def released_kage() -> str:
    return f"env PYTHONPATH={checkout(RELEASE)} {sys.executable} {DRIVER}"


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide a standby that 0.3.0 has prepared. The parameter names the node that still runs it."""
    require(SYSTEMD, program("pg_createcluster"))
    older = f"! grep -x {request.param} /etc/hostname || echo PYTHONPATH={checkout(RELEASE)}"
    started = SharedDiskCluster(
        tmp_path, CLUSTER_TABLES, FILES, f"{SETUP}{older} >/etc/kagemusha/environment"
    )
    try:
        started.start()
        active, standby = started.boxes.values()
        shell(active, f"{QUERY} 'CREATE TABLE kept AS SELECT 53'")
        wait_until(lambda: '"alive"' in active.run("kage", "nodes", "--json"), TIMEOUT_S, "both are up")
        shell(standby, f"{released_kage()} '' protect postgresql --standby --hierarchy db --yes")
        yield started
    finally:
        started.stop()


def assert_database_is_protected(cluster: Cluster) -> None:
    result = json.loads(kage(cluster, PROTECT, code=0).splitlines()[-1])
    assert result.keys() >= {"hierarchy", "owner", "address", "text", "ready", "problems", "notes"}
    cluster.boxes["db-01"].run("kage", "switchover", "db")
    query = "SELECT *, current_setting('data_directory') FROM kept"
    assert shell(cluster.boxes["db-02"], f'{QUERY} "{query}"') == "53|/mnt/db/data"


@pytest.mark.parametrize("cluster", ["db-02"], indirect=True)
def test_unit_and_database_are_protected_beside_an_older_agent(cluster: Cluster) -> None:
    assert "on db-02, run `sudo kage protect app.service --standby`" in protect(cluster, "app --yes", code=1)
    protect(cluster, "app --standby --yes", node="db-02")
    protect(cluster, "app --yes")
    assert cluster.boxes["db-01"].unit_property("app", "UnitFileState") == "disabled"
    assert "db-02 runs an older agent" in kage(cluster, f"{PROTECT} --data /srv")
    assert_database_is_protected(cluster)


@pytest.mark.parametrize("cluster", ["none"], indirect=True)
def test_move_that_the_release_left_unfinished_is_completed(cluster: Cluster) -> None:
    script = f"{released_kage()} kill:db-server {PROTECT} || test -e {DATA}/global/pg_control.moved"
    shell(cluster.boxes["db-01"], f"{script}; ! grep db-server /etc/kagemusha/cluster.toml")
    assert_database_is_protected(cluster)


def test_application_is_protected_and_compared_beside_release_0_4(tmp_path: Path) -> None:
    require(SYSTEMD, program("dpkg-deb"))
    older = f"! grep -x db-02 /etc/hostname || echo PYTHONPATH={checkout('05dac57c')}"
    setup = f"{test_used_files.SETUP}{older} >/etc/kagemusha/environment"
    mixed = SharedDiskCluster(tmp_path, CLUSTER_TABLES, test_used_files.FILES, setup)
    try:
        mixed.start()
        owner = mixed.boxes["db-01"]
        output = kage(mixed, "protect blog --check http://:8000/ --no-vip --yes", code=0)
        assert "blog also uses /etc/login/password, which you can add to `compare`" in output
        for _ in ("the standby is older", "the owner is older"):
            code, output = ready(owner)
            assert (code, "not compared, because db-02 runs release 0.4.0" in output) == (0, True), output
            owner.run("kage", "switchover", "blog")
    finally:
        mixed.stop()


def test_service_keeps_its_data_beside_release_0_5(tmp_path: Path) -> None:
    require(SYSTEMD)
    setup = f"""mkdir -p /mnt/disk/mirror /mnt/disk/unused /srv/mirror /mnt/app /srv/one /srv/two
systemctl enable --now app
! grep -x db-02 /etc/hostname || echo PYTHONPATH={checkout("f90a3c59")} >/etc/kagemusha/environment"""
    command = "protect app --data /srv/one --mirror /dev/none --no-vip --yes"
    mixed = SharedDiskCluster(tmp_path, CLUSTER_TABLES, FILES, setup)
    try:
        mixed.start()
        newer, older = mixed.boxes.values()
        assert "that of db-02 cannot be measured" in kage(mixed, command, code=0)
        shell(newer, "cp /etc/kagemusha/cluster.toml /mnt/disk/one.toml")
        kage(mixed, "protect app --data /srv/two --no-vip --yes", code=0)
        kage(mixed, "stop app --hierarchy", code=0)
        apply = "config apply /mnt/disk/one.toml"
        for box in (newer, older):
            assert "without its current data in /srv/two" in shell(box, f"! kage {apply} 2>&1")
        for words in (f"{apply} --detach-data", "start app --hierarchy", "unprotect app --yes"):
            kage(mixed, words, code=0)
        assert "moved the data to db-01" in kage(mixed, apply, code=1)
        shell(newer, "touch /srv/one/later; find /mnt/disk/mirror -mindepth 1 -delete")
        kage(mixed, command, code=0)
        kage(mixed, "switchover app", code=0)
        assert older.run("ls", "/srv/one") == "later"
    finally:
        mixed.stop()
