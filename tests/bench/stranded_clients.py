"""Measure how long after a takeover the last client of the previous owner is still waiting."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.bench.figures import Figure
from tests.bench.outages import JUST_REJOINED_S, RESOURCE
from tests.cluster.cluster import now_ms
from tests.cluster.servers import OVERLAY_SCRIPT, POSTGRESQL, SERVERS, TREE, prepare
from tests.machines.lab import HIERARCHY, NODES, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.machine import WaitTimeoutError
from tests.machines.settings import Settings

CLIENTS, BUDGET_S = 16, 3.0
LOAD_S = 2.0  # How long all clients run before each move.
TIMEOUT_S = 60.0  # A client that waits longer than this is recorded with the time that it has waited.
SERVER = replace(SERVERS["postgresql"], text="listen_addresses = '*'\nshared_buffers = 32MB\n")
SETTINGS: Settings = {
    f"{RESOURCE}.cyde_5_0": None,
    f"{RESOURCE}.cyss_cbgrn": None,
    f"{RESOURCE}.server": {"depends_on": ["fs-dir1"], **SERVER.table},
    f"{RESOURCE}.ip-vip.depends_on": ["server"],
}
ENVIRONMENT = {"PGHOST": VIRTUAL_ADDRESS, "PGUSER": "postgres", "PGCONNECT_TIMEOUT": "10"}
# One transaction in ten is slow, so that some clients have nothing to retransmit when the node disappears.
# pgbench never reconnects, and exits when its last connection has ended. The script then prints the time.
PGBENCH = f"""
echo 'SELECT pg_sleep(0.5)' | {POSTGRESQL}/pgbench -n -c {CLIENTS} -T 3600 -b tpcb-like@9 -f -@1
cat /proc/uptime
"""
COUNT_CLIENTS = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'"


def figures(times: int) -> Iterator[Figure]:
    """Run pgbench through `times` switchovers and `times` power cuts. Needs root and PostgreSQL."""
    with ClusterLab(SETTINGS) as lab:
        lab.cloud.route_local_traffic(lab.vpc, VIRTUAL_ADDRESS)
        lab.vpc.run("sh", "-euc", OVERLAY_SCRIPT, "layers", str(TREE))
        prepare(SERVER, *(lab.directory / node / "DIR1/server" for node in NODES))
        lab.start()
        lab.begin_on("db-01")
        for label, move in (("switchover", _switch_over), ("power cut", _cut_power)):
            seconds = tuple(_last_client_s(lab, move) for _ in range(times))
            yield Figure(f"pgbench, {label}: last old connection after takeover", "s", seconds, BUDGET_S)


def _switch_over(lab: ClusterLab, active: str, standby: str) -> None:
    lab.api(active).bring_in_service(HIERARCHY, standby)


def _cut_power(lab: ClusterLab, active: str, _standby: str) -> None:
    lab.network.cut(active)  # Otherwise the kernel would close the killed server's connections.
    lab.power_off(active)


def _last_client_s(lab: ClusterLab, move: Callable[[ClusterLab, str, str], None]) -> float:
    """Move the database under load, and return the seconds from the takeover to the end of pgbench.

    The takeover is the new owner's `in-service` event. The result is negative if pgbench ended before it.
    """
    active, standby = NODES if lab.in_service(NODES[0]) else reversed(NODES)
    lab.wait_until(lambda: lab.hierarchy(active).nodes[standby].eligible, TIMEOUT_S, f"{standby} is eligible")
    lab.vpc.run(f"{POSTGRESQL}/pgbench", "--initialize", "--quiet", env=ENVIRONMENT)  # There is no mirror.
    pgbench = lab.vpc.spawn("sh", "-c", PGBENCH, log=f"pgbench-{now_ms()}.log", env=ENVIRONMENT)
    lab.wait_until(
        lambda: int(lab.vpc.run("psql", "-XAtc", COUNT_CLIENTS, env=ENVIRONMENT)) == CLIENTS,
        TIMEOUT_S,
        "all clients are connected",
    )
    time.sleep(LOAD_S)
    assert pgbench.running, pgbench.log.read_text()
    move(lab, active, standby)
    lab.wait_in_service(standby, TIMEOUT_S)
    takeover_s = lab.events(standby, "in-service")[-1].at_ms / 1_000
    try:
        lab.wait_until(lambda: not pgbench.running, TIMEOUT_S, "pgbench has ended")
        ended_s = float(pgbench.log.read_text().split()[-2])
    except WaitTimeoutError:
        ended_s = now_ms() / 1_000
        pgbench.stop()
    if not lab.machines[active].on:
        lab.network.heal()
        lab.start(active)
        lab.wait_until(lambda: lab.hierarchy(standby).nodes[active].eligible, TIMEOUT_S, f"{active} is back")
        time.sleep(JUST_REJOINED_S)
    return ended_s - takeover_s
