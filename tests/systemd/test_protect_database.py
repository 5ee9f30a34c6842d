"""Tests `kage protect --mirror` on MariaDB, with a bind mount in place of the mirror.

A container cannot have a mirror. tests/lab/test_protect.py covers it.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

pytestmark = pytest.mark.long

KAGE_WITHOUT_MIRROR = """
import sys
from agent.cli.guided.protect import storage, tables
from agent.cli.guided.steps import Step
from agent.cli.main import main

keys = {"kit": "filesystem", "device": "/srv/disk", "mount_point": "/mnt/mariadb", "options": "bind"}
text = tables.hierarchy_table("mariadb", ["db-01", "db-02"])
text += tables.resource_table("mariadb", "mariadb-filesystem", "", keys)
storage.plan_host = lambda name: []
storage.Storage._render = lambda self: text
storage.Storage.require_usable_disk = lambda self, size: None
storage.Storage.step = lambda self: Step("bind mount", lambda: self._cluster.add(text))
sys.exit(main())
"""
FILES = {  # The essentials of Debian's package mariadb-server, of which the host has only the programs.
    "/etc/systemd/system/mariadb.service": """[Service]
Type=notify
User=mysql
ExecStart=/usr/sbin/mariadbd
TimeoutSec=200
[Install]
WantedBy=multi-user.target""",
    "/etc/mysql/conf.d/server.cnf": "[mysqld]\ndatadir=/var/lib/mysql\ninnodb_log_file_size=16M",
}
SETUP = """
id mysql || useradd --system --uid 853 mysql
rm -rf /var/lib/mysql; install -d -o mysql /var/lib/mysql /run/mysqld
mariadb-install-db --user=mysql --skip-test-db
mkdir -p /srv/disk /mnt/mariadb
systemctl enable --now mariadb
"""
ROWS = "CREATE DATABASE shop; CREATE TABLE shop.kept (number int); INSERT INTO shop.kept VALUES (53)"


def test_running_mariadb_is_moved_and_its_original_cannot_start(tmp_path: Path) -> None:
    require(SYSTEMD, program("mariadbd"))
    cluster = Cluster(tmp_path, CLUSTER_TABLES.replace('"20s"', '"6s"'), FILES)
    try:
        cluster.start()
        active, standby = cluster.boxes.values()
        for box in (active, standby):
            box.run("sh", "-ec", SETUP)
        wait_until(lambda: '"alive"' in active.run("kage", "nodes", "--json"), TIMEOUT_S, "both are up")
        active.run("mariadb", "-e", ROWS)
        protect = (sys.executable, "-c", KAGE_WITHOUT_MIRROR, "protect", "mariadb", "--yes", "--json")
        standby.run(*protect, "--standby")
        assert standby.unit_property("mariadb", "ActiveState") == "inactive"

        output = active.run("sh", "-c", '"$@" 2>&1', "sh", *protect, "--mirror", "/dev/none", check=False)
        print(output)
        _, result = (json.loads(line) for line in output.splitlines() if line.startswith("{"))
        # Each node has its own directory, which the readiness check must notice.
        assert result["text"] == "mariadb is healthy on db-01; db-02 is not ready."
        query = "SELECT number, @@datadir FROM shop.kept"
        assert active.run("mariadb", "-Ne", query).split() == ["53", "/mnt/mariadb/data/"]
        assert active.unit_property("mariadb", "UnitFileState") == "disabled"

        active.run("kage", "out-of-service", "mariadb")
        active.run("systemctl", "start", "mariadb", check=False)
        assert active.unit_property("mariadb", "ActiveState") != "active"
    finally:
        cluster.stop()
