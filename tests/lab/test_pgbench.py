"""PostgreSQL under pgbench on a 100 GiB mirror with default parameters survives a power cut of its node."""

import time
from collections.abc import Iterator

import pytest

from tests.lab.disk import some
from tests.lab.lab import DEFAULT_GUEST
from tests.lab.mirrored_cluster import TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.lab.rows import TIMEOUT_OPTIONS
from tests.machines.machine import Process
from tests.machines.reference import NODES, RESOURCE, VIRTUAL_ADDRESS
from tests.machines.settings import Settings
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_500)]

SOURCE, STANDBY = NODES
DISK_MB = 100 << 10
CLIENTS, MIN_TRANSACTIONS = 8, 1_000
DATA = "/mnt/DIR1/postgresql"
SERVER = f"host={VIRTUAL_ADDRESS} user=postgres dbname=postgres {TIMEOUT_OPTIONS}"
WITHOUT_DATABASE: Settings = {
    f"{RESOURCE}.{TAG}": {"kit": "mirror", "disk": "/dev/vda", "name": "dir1"},
    f"{RESOURCE}.cyde_5_0": None,
    f"{RESOURCE}.cyss_cbgrn": None,
    f"{RESOURCE}.ip-vip.depends_on": ("fs-dir1",),
}
WITH_DATABASE: Settings = {
    f"{RESOURCE}.db": {"kit": "postgresql", "depends_on": ("fs-dir1",), "data": DATA},
    f"{RESOURCE}.ip-vip.depends_on": ("db",),
}
# The guests see the host's /usr and /etc, but have a /var of their own.
PREPARE_NODE = "install -d -o postgres -g postgres /run/postgresql /var/log/postgresql"
INITDB = f"""
install -d -o postgres -g postgres -m 700 {DATA}
cd {DATA}
runuser -u postgres -- "$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1)/initdb" \
    --data-checksums --locale C.UTF-8 --no-sync --pgdata .
printf '%s\\n' "listen_addresses = '*'" 'shared_buffers = 32MB' >>postgresql.conf
echo 'host all all 10.0.0.0/16 trust' >>pg_hba.conf
sync --file-system .
"""
# pgbench's simple-update transaction. The history row carries the client and its transaction number, which
# pgbench logs once the commit is acknowledged.
TRANSACTION = r"""
\set number :number + 1
\set aid random(1, 100000)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:client_id, :number, :aid, :delta, now());
END;
"""
BALANCE = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) - (SELECT sum(delta) FROM pgbench_history)"


class Database(MirroredCluster):
    """The reference cluster with PostgreSQL as its application; the clients run outside the guests."""

    def install_database(self) -> None:
        """Create a database on the mirror, add it to the hierarchy, and fill pgbench's tables."""
        for guest in self.machines.values():
            guest.shell(PREPARE_NODE)
        self.machines[SOURCE].shell(INITDB, WAIT_TIMEOUT_S)
        self.configure(WITH_DATABASE)
        for node in NODES:
            assert (answer := self.api(node).reload_config()).accepted, answer.text
        self.wait_until(
            lambda: self.state("db", SOURCE) == "ISP", WAIT_TIMEOUT_S, "the database is in service"
        )
        self.wait_in_service(SOURCE, WAIT_TIMEOUT_S)
        self.vpc.run("pgbench", "--initialize", "--init-steps=dtGp", SERVER, timeout_s=WAIT_TIMEOUT_S)

    def start_pgbench(self) -> Process:
        """Start the load; it ends when its connections break."""
        script = self.directory / "transaction.sql"
        script.write_text(TRANSACTION)
        load = (
            f"--client={CLIENTS}",
            f"--time={WAIT_TIMEOUT_S:.0f}",
            f"--file={script}",
            "--define=number=0",
        )
        log = ("--log", f"--log-prefix={self.directory}/acknowledged")
        return self.vpc.spawn("pgbench", "--no-vacuum", *load, *log, SERVER, log="pgbench.log")

    def acknowledged(self) -> set[str]:
        """Return "CLIENT|NUMBER" for each commit in the log of a pgbench that has ended."""
        (log,) = self.directory.glob("acknowledged.*")
        lines = (line.split() for line in log.read_text().splitlines())
        return {f"{client}|{number}" for client, number, latency_us, *_ in lines if latency_us.isdigit()}

    def query(self, sql: str) -> list[str]:
        """Run SQL on the server at the virtual IP address, and return the result rows."""
        return self.vpc.run("psql", "-XAtqw", "--command", sql, SERVER, timeout_s=WAIT_TIMEOUT_S).split()


@pytest.fixture
def cluster(built: None, request: pytest.FixtureRequest) -> Iterator[Database]:
    """Provide the cluster with its nodes powered off."""
    with Database(WITHOUT_DATABASE, "xfs", DEFAULT_GUEST, DISK_MB) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.cloud.route_local_traffic(cluster.vpc, VIRTUAL_ADDRESS)
        yield cluster


def test_standby_serves_every_acknowledged_row_after_a_power_cut(cluster: Database) -> None:
    cluster.set_up(SOURCE)
    cluster.install_database()
    cluster.wait_until(lambda: cluster.hierarchy(STANDBY).nodes[STANDBY].eligible, WAIT_TIMEOUT_S, "standby")
    pgbench = cluster.start_pgbench()

    def loaded() -> bool:
        assert pgbench.running, "pgbench ended before the power cut"
        return int(*cluster.query("SELECT count(*) FROM pgbench_history")) >= MIN_TRANSACTIONS

    cluster.wait_until(loaded, WAIT_TIMEOUT_S, f"{MIN_TRANSACTIONS} transactions are committed")
    cut_s = time.monotonic()
    cluster.power_cut(SOURCE, some(seed=1))
    cluster.wait_in_service(STANDBY, WAIT_TIMEOUT_S)
    outage_s = time.monotonic() - cut_s
    pgbench.wait(WAIT_TIMEOUT_S)

    acknowledged, served = (
        cluster.acknowledged(),
        set(cluster.query("SELECT tid, bid FROM pgbench_history")),
    )
    assert len(acknowledged) >= MIN_TRANSACTIONS - CLIENTS
    assert acknowledged - served == set()
    assert len(served - acknowledged) <= CLIENTS, "each client has at most one commit in flight"
    assert cluster.query(BALANCE) == ["0"]
    cluster.vpc.run("pgbench", "--no-vacuum", "--transactions=10", SERVER, timeout_s=WAIT_TIMEOUT_S)
    print(f"{len(acknowledged)} acknowledged rows, none missing; in service again after {outage_s:.1f} s")
