"""Tests that a takeover succeeds whenever `kage ready` exits with 0, with real agents and a real PostgreSQL.

Each node has its own /etc, /usr and /var. A directory that both nodes see stands in for the mirror.
"""

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.aws_server import Rule
from tests.cluster.cluster import RESOURCE, Cluster
from tests.cluster.conftest import ClusterCache
from tests.cluster.servers import POSTGRESQL
from tests.machines.lab import NODES, VIRTUAL_ADDRESS
from tests.machines.machine import CommandFailedError
from tests.machines.reference import UNVERIFIED_PATHS
from tests.support.capabilities import ROOT, installed, needs
from tests.support.logs import LOGS

pytestmark = [pytest.mark.cluster, needs(ROOT, installed("/usr/lib/postgresql"))]

TIMEOUT_S = 90.0
SHARED, DATA, CONFIG = "/dev/shm/shared", "/mnt/DIR1/db", "/etc/db"
OTHER = "/dev/shm/other"  # The data of an unrelated server, like the one that Debian's package creates.
LIBRARIES = POSTGRESQL.with_name("lib")
AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --init-groups"
SETUP = f"""
mount -t tmpfs tmpfs /dev/shm
install -d -o postgres {SHARED} {SHARED}/space
cd /
{AS_POSTGRES} {POSTGRESQL}/initdb --auth=trust --no-sync --locale=C --pgdata={SHARED}/db
cp -a {SHARED}/db {OTHER}
echo "unix_socket_directories = ''" >>{OTHER}/postgresql.conf
echo "host all all 10.0.0.0/8 trust" >>{SHARED}/db/pg_hba.conf
echo "include '{CONFIG}/site.conf'" >>{SHARED}/db/postgresql.conf
"""
NODE_SETUP = f"""
for directory in etc usr var; do
    layer=/run/layers/$directory
    mkdir -p $layer/upper $layer/work
    mount -t overlay -o lowerdir=/$directory,upperdir=$layer/upper,workdir=$layer/work layer /$directory
done
mkdir -p {CONFIG}/conf.d
cd {CONFIG}
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db -keyout db.key -out db.crt
chown postgres db.key
ln -s /mnt/DIR1/space /var/lib/space
cat >site.conf <<END
listen_addresses = '*'
shared_buffers = 16MB
shared_preload_libraries = 'pg_stat_statements'
ssl = on
ssl_cert_file = '{CONFIG}/db.crt'
ssl_key_file = '{CONFIG}/db.key'
include_dir 'conf.d'
END
"""
SCHEMA = (
    "CREATE EXTENSION hstore",
    "CREATE TABLESPACE space LOCATION '/var/lib/space'",
    "CREATE TABLE orders TABLESPACE space AS SELECT hstore('n', n::text) h FROM generate_series(1, 100) n",
)


class Fault(NamedTuple):
    """A way to make a takeover fail: the shell commands that cause and repair it, and the expected report."""

    cause: str
    repair: str
    report: str
    node: str = "db-02"


def missing(path: object, report: str) -> Fault:
    """Return the fault of a standby that lacks a file."""
    return Fault(f"mv {path} {path}.away", f"mv {path}.away {path}", report)


FAULTS = (
    missing(LIBRARIES / "pg_stat_statements.so", "needed for shared_preload_libraries, is missing"),
    missing(LIBRARIES / "hstore.so", "hstore.so, which is needed for a function"),
    missing(f"{CONFIG}/site.conf", "site.conf, which is needed for the configuration, is missing"),
    missing("/var/lib/space", "the link /var/lib/space is missing"),
    Fault(f"chown root {CONFIG}/db.key", f"chown postgres {CONFIG}/db.key", "cannot be read by the user"),
    Fault(f"echo nonsense >{CONFIG}/conf.d/a.conf", f"rm {CONFIG}/conf.d/a.conf", "a.conf on this standby"),
    Fault(
        f"{AS_POSTGRES} {POSTGRESQL}/pg_ctl --pgdata={OTHER} --log={OTHER}/log start",
        f"{AS_POSTGRES} {POSTGRESQL}/pg_ctl --pgdata={OTHER} --mode=immediate stop",
        "port 5432 is in use by postgres",
    ),
    Fault(f"mount -t tmpfs other {SHARED}", f"umount {SHARED}", "fs-dir1 is not the same storage"),
    Fault(
        f"mkdir /var/lib/local; ln -s /var/lib/local {DATA}/pg_tblspc/99999",
        f"rm {DATA}/pg_tblspc/99999",
        "/var/lib/local, is not on storage that follows the service",
        node="db-01",
    ),
)


@pytest.fixture
def database(kept: ClusterCache, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide a cluster in which PostgreSQL is in service on db-01."""
    request.node.stash[LOGS] = kept.log_tails
    cluster = kept.create_stopped(
        {
            "cluster.dead_after": "4s",
            f"{RESOURCE}.cyde_5_0": None,
            f"{RESOURCE}.cyss_cbgrn": None,
            f"{RESOURCE}.fs-dir1.device": SHARED,
            UNVERIFIED_PATHS: None,
            f"{RESOURCE}.db": {"kit": "postgresql", "data": DATA, "depends_on": ["fs-dir1"]},
            f"{RESOURCE}.ip-vip.depends_on": ["db"],
        }
    )
    try:
        cluster.cloud.route_local_traffic(cluster.vpc, VIRTUAL_ADDRESS)
        cluster.vpc.run("sh", "-euc", SETUP, timeout_s=TIMEOUT_S)
        cluster.boot()
        for node in NODES:
            cluster.machines[node].run("sh", "-euc", NODE_SETUP)
            cluster.agents[node].start()
        cluster.begin_on("db-01")
        yield cluster
    finally:
        kept.close()  # The lab has additional mounts now, so it must not be reused.


def wait_for_report(cluster: Cluster, code: int, text: str) -> None:
    """Wait until `kage ready` exits with `code` and prints `text`."""

    def is_reported() -> bool:
        try:
            result = 0, cluster.kage_text("db-01", "ready")
        except CommandFailedError as failed:
            result = failed.code, failed.output
        print(*result)
        return result[0] == code and text in " ".join(result[1].split())

    cluster.wait_until(is_reported, TIMEOUT_S, f"kage ready exits with {code} and reports: {text}")


def query(cluster: Cluster, *commands: str) -> str:
    """Run SQL commands as a client of the virtual IP address, and return the output."""
    client = ("psql", "-h", "10.1.0.10", "-U", "postgres", "-XAtq", "--set=ON_ERROR_STOP=1")
    return cluster.vpc.run(*client, *(f"--command={command}" for command in commands)).strip()


def test_ready_fails_for_each_fault_and_otherwise_the_takeover_serves_the_rows(database: Cluster) -> None:
    query(database, *SCHEMA)
    wait_for_report(database, 0, "db-02 ready")
    for fault in FAULTS:
        database.machines[fault.node].run("sh", "-euc", fault.cause)
        wait_for_report(database, 1, fault.report)
        database.machines[fault.node].run("sh", "-euc", fault.repair)
    wait_for_report(database, 0, "db-02 ready")

    database.machines["db-01"].power_off()
    database.wait_in_service("db-02", TIMEOUT_S)
    assert query(database, "SELECT sum((h -> 'n')::int) FROM orders") == "5050"


@pytest.mark.parametrize("cluster", [{"cluster.dead_after": "4s"}], indirect=True)
def test_ready_reports_delay_while_owner_holds_extended_lease(cluster: Cluster) -> None:
    def shortfalls() -> list[str]:
        (view,) = cluster.api("db-01").ready()
        return [shortfall.problem for standby in view.standbys for shortfall in standby.shortfalls]

    def is_extended() -> bool:
        return any(record.get("long") for record in cluster.cloud.arbiter_records())

    cluster.network.partition(*NODES)
    cluster.wait_until(is_extended, TIMEOUT_S, "db-01 holds the extended lease")
    # The owner cannot shorten the lease now, so the test does not depend on catching a short interval.
    cluster.cloud.set_faults(Rule(operation="dynamodb:PutItem", fault="error", status=500, code="Internal"))
    cluster.network.heal()
    cluster.wait_until(
        lambda: any("a takeover would be delayed by up to 30 s" in problem for problem in shortfalls()),
        TIMEOUT_S,
        "the delay is reported",
    )
    cluster.cloud.set_faults()
    wait_for_report(cluster, 0, "db-02 ready")
    assert not is_extended()
