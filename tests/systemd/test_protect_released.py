"""Tests that `kage protect` completes a move that the command of release 0.3.0 has begun."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.released.checkout import checkout
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.test_guarded_units import DATA, QUERY, VERSION, SharedDiskCluster, shell
from tests.systemd.test_protect import UNIT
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
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a standby that 0.3.0 has prepared."""
    require(SYSTEMD, program("pg_createcluster"))
    started = SharedDiskCluster(tmp_path, CLUSTER_TABLES, FILES, SETUP)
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


def test_move_that_the_release_left_unfinished_is_completed(cluster: Cluster) -> None:
    script = f"{released_kage()} kill:db-server {PROTECT} || test -e {DATA}/global/pg_control.moved"
    shell(cluster.boxes["db-01"], f"{script}; ! grep db-server /etc/kagemusha/cluster.toml")
    assert_database_is_protected(cluster)
