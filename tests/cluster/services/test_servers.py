"""Tests real Debian servers under real agents: recovery, switchover under load, and invalid configuration.

The gate tests every server in `servers.py`. In CI, Redis represents all servers and PostgreSQL
represents the databases.
"""

from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

from tests.cluster.cluster import RESOURCE, Cluster, now_ms
from tests.cluster.conftest import ClusterCache
from tests.cluster.servers import OVERLAY_SCRIPT, SERVERS, TREE, Server, prepare
from tests.machines.lab import HIERARCHY, NODES, VIRTUAL_ADDRESS
from tests.support.capabilities import ROOT, require
from tests.support.logs import LOGS

pytestmark = pytest.mark.cluster

SERVER_TIMEOUT_S = 60.0
SELECTED_SERVERS = [pytest.param(name, marks=() if name == "redis" else pytest.mark.long) for name in SERVERS]
DATABASES = ["postgresql", pytest.param("mariadb", marks=pytest.mark.long)]
CLIENTS = 16  # More than either database's connection limit.
CLIENT_LOOP = (
    'while :; do if sh -c "$1" >/dev/null 2>&1; then echo served; else echo not; sleep 0.05; fi; done'
)


def processes(cluster: Cluster, node: str, server: Server) -> list[psutil.Process]:
    """Return the server's processes on `node`."""
    found = []
    for pid in cluster.machines[node].processes():
        try:
            each = psutil.Process(pid)
            found += [each] if each.name() == server.process else []
        except psutil.NoSuchProcess:
            continue
    return found


def kill(cluster: Cluster, node: str, server: Server) -> None:
    """Kill all of the server's processes on `node`."""
    victims = processes(cluster, node, server)
    assert victims
    for each in victims:
        with suppress(psutil.NoSuchProcess):  # A child may have exited with its parent.
            each.kill()


@pytest.fixture(params=SELECTED_SERVERS)
def server(request: pytest.FixtureRequest) -> Server:
    require(ROOT)
    return SERVERS[request.param]


@pytest.fixture
def bare(kept: ClusterCache, server: Server, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide a powered-off cluster in which the server replaces the example's applications."""
    request.node.stash[LOGS] = kept.log_tails
    cluster = kept.create_stopped(
        {
            f"{RESOURCE}.cyde_5_0": None,
            f"{RESOURCE}.cyss_cbgrn": None,
            f"{RESOURCE}.server": {"check_interval": "1s", "depends_on": ["fs-dir1"], **server.table},
            f"{RESOURCE}.ip-vip.depends_on": ["server"],
        }
    )
    yield cluster
    kept.close()  # The lab has overlay mounts now, so it must not be reused.


@pytest.fixture
def running(bare: Cluster, server: Server) -> Cluster:
    """Provide a cluster in which the server is in service on db-01."""
    bare.cloud.route_local_traffic(bare.vpc, VIRTUAL_ADDRESS)
    bare.vpc.run("sh", "-euc", OVERLAY_SCRIPT, "layers", str(TREE))
    prepare(server, *(bare.disk(node) / "DIR1/server" for node in NODES))
    bare.boot()
    for node in NODES:
        if server.run_dir:
            bare.machines[node].run("install", "-d", "-o", server.user, f"/run/{server.run_dir}")
        bare.agents[node].start()
    bare.begin_on("db-01")
    bare.wait_eligible("db-02")
    return bare


def test_server_recovers_locally_switches_over_and_fails_over_on_bad_config(
    running: Cluster, server: Server
) -> None:
    mark = now_ms()
    kill(running, "db-01", server)
    running.wait_for_event(mark, "db-01", "resource-recovered", tag="server", within_s=SERVER_TIMEOUT_S)
    assert not running.events_since(mark, "db-01", "failover-begun", "move-begun")

    clients = [
        running.vpc.spawn("sh", "-c", CLIENT_LOOP, "ask", server.query_command, log=f"asking-{n}")
        for n in range(3)
    ]

    def wait_served(by: str) -> None:
        """Wait until each client has completed three more requests in a row."""
        before = [each.log.stat().st_size for each in clients]
        running.wait_until(
            lambda: all(
                each.log.read_text()[seen:].endswith("served\n" * 3)
                for each, seen in zip(clients, before, strict=True)
            ),
            SERVER_TIMEOUT_S,
            f"clients are served by {by}",
        )

    wait_served("db-01")
    running.kage("db-01", "in-service", HIERARCHY, "--node", "db-02")
    assert processes(running, "db-01", server) == []
    wait_served("db-02")

    with (running.disk("db-02") / "DIR1/server" / server.config).open("a") as config:
        config.write(f"{server.invalid_line}\n")
    mark = now_ms()
    kill(running, "db-02", server)
    begun = running.wait_for_event(mark, "db-02", "failover-begun", within_s=SERVER_TIMEOUT_S)
    print(begun.text)
    assert server.expected_error in begun.text
    running.wait_in_service("db-01", SERVER_TIMEOUT_S)
    assert processes(running, "db-02", server) == []
    wait_served("db-01")
    for each in clients:
        each.stop()


@pytest.mark.parametrize("server", DATABASES, indirect=True)
def test_database_at_connection_limit_raises_alarm_without_failover(running: Cluster, server: Server) -> None:
    mark = now_ms()
    for number in range(CLIENTS):
        running.vpc.spawn(*server.hold_command, log=f"holding-{number}")
    alarm = running.wait_for_event(mark, "db-01", "resource-unknown", tag="server", within_s=SERVER_TIMEOUT_S)
    assert "accepts connections but rejected the health check" in alarm.text
    running.wait_past(alarm.at_ms + 5_000)  # Let several more checks run.
    done = running.events_since(
        mark, "db-01", "resource-failed", "resource-recovered", "failover-begun", "move-begun"
    )
    assert not [each for each in done if each.tag in ("server", None)]
    assert running.hierarchy("db-01").owner == "db-01"
