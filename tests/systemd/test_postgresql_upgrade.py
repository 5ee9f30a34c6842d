"""Runs the commands of docs/how-to/upgrade-postgresql.md on Debian's PostgreSQL, with a real client.

Debian has only one major version, so `make postgresql` fetches the next one, which a link then installs.
"""

from collections.abc import Iterator

import pytest

from tests.lab.page import Step, steps
from tests.machines.machine import PROJECT
from tests.support.capabilities import SYSTEMD, installed, require
from tests.systemd.test_guarded_units import SharedDiskCluster, shell
from tests.systemd.test_protect_application import VIP, kage
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

NEW_VERSION = (PROJECT / "build/postgresql/16").resolve()
*UPGRADE, WAY_BACK = steps((PROJECT / "docs/how-to/upgrade-postgresql.md").read_text())
FILES = {"/usr/local/bin/apt-get": f"#!/bin/sh\nln -s {NEW_VERSION} /usr/lib/postgresql/16"}
SETUP = """
rm -rf /etc/postgresql/* /var/lib/postgresql/15
pg_createcluster 15 main -- --no-sync
echo 'host all all 10.0.0.0/8 trust' >>/etc/postgresql/15/main/pg_hba.conf
systemctl enable --now postgresql
mkdir -p /mnt/disk/mirror /mnt/disk/unused /srv/mirror /mnt/postgresql
"""
FORWARD_AGAIN = """kage stop postgresql --hierarchy
kage config apply /root/new.toml --detach-data --use-outdated-mirror
kage start postgresql --hierarchy --node db-01
kage ready postgresql --wait
"""


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require(SYSTEMD, installed("/usr/lib/postgresql/15"))
    assert NEW_VERSION.exists(), "PostgreSQL 16 is not installed; run: make postgresql"
    started = SharedDiskCluster(tmp_path_factory.mktemp("major"), CLUSTER_TABLES, FILES, SETUP)
    try:
        started.start()
        yield started
    finally:
        started.stop()


def run_step(cluster: Cluster, step: Step) -> None:
    for node in step.nodes:
        script = f"(cd /; set -ex; {step.text}) 2>&1; echo $?"
        output, _, code = cluster.boxes[node].run("sh", "-c", script).rpartition("\n")
        print(f"{node}:\n{output}", flush=True)
        assert code == "0", output


def query(cluster: Cluster, node: str, statement: str) -> str:
    return cluster.boxes[node].run("psql", "-h", VIP, "-U", "postgres", "-XAtqc", statement)


def served(cluster: Cluster, node: str) -> tuple[str, list[str]]:
    """Return the major version and the rows that a client on `node` gets at the virtual IP address."""
    rows = query(cluster, node, "SELECT name FROM orders ORDER BY 1").split()
    return query(cluster, node, "SHOW server_version_num")[:2], rows


def test_major_upgrade_keeps_the_rows_and_the_standby_and_has_a_way_back(cluster: Cluster) -> None:
    kage(cluster, f"protect postgresql --mirror /dev/none --vip {VIP} --yes", code=0)
    query(cluster, "db-01", "CREATE TABLE orders AS SELECT 'before' AS name")
    assert served(cluster, "db-01") == ("15", ["before"])

    for step in UPGRADE:
        run_step(cluster, step)
    assert cluster.active_node("db-02") == "db-02"
    query(cluster, "db-02", "INSERT INTO orders VALUES ('later')")
    assert served(cluster, "db-02") == ("16", ["before", "later"])

    run_step(cluster, WAY_BACK)
    assert served(cluster, "db-02") == ("15", ["before"])
    shell(cluster.boxes["db-02"], "kage switchover postgresql")
    assert served(cluster, "db-01") == ("15", ["before"])

    # The new data is still there, and the host can run it without the cluster.
    run_step(cluster, Step(("db-01",), FORWARD_AGAIN))
    assert served(cluster, "db-01") == ("16", ["before", "later"])
    kage(cluster, "unprotect postgresql --keep-address --yes", code=0)
    assert served(cluster, "db-01") == ("16", ["before", "later"])
