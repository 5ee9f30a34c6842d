"""Tests examples/patroni with a real Patroni: the route and the address follow the primary."""

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil
import pytest

from recovery_kits.linux.users import as_user
from tests.cluster.servers import POSTGRESQL
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.machine import PROJECT, CommandFailedError, Machine
from tests.machines.reference import SETTINGS
from tests.machines.settings import Settings, overlay
from tests.support.logs import LOGS

pytestmark = pytest.mark.cluster

HIERARCHY = "orders"
ADDRESSES = {"db-01": "10.0.3.4", "db-02": "10.0.6.4"}
RAFT_MEMBERS = {name: f"{address}:2222" for name, address in {**ADDRESSES, "vpc": CLIENTS[0]}.items()}
HOME = "/run/patroni"
TIMEOUT_S = 240.0  # Patroni waits for its leader lock to expire, and a busy host delays every step.


class PatroniLab(ClusterLab):
    """The example's cluster, with Patroni on both nodes and a third Raft member in the VPC."""

    POLL_INTERVAL_S = 0.5

    def configure(self, changes: Settings, *nodes: str) -> None:
        """Write the example's configuration, adapted to the lab."""
        settings = {key: value for key, value in SETTINGS.items() if not key.startswith("hierarchy.")}
        tables = {f"hierarchy.{HIERARCHY}.resource.route-vip.route_tables": self.world.route_tables}
        text = (PROJECT / "examples/patroni/cluster.toml").read_text()
        timing = {"cluster.preset": "balanced", "cluster.dead_after": "10s"}
        no_link = {f"hierarchy.{HIERARCHY}.resource.link-clients": None}  # Its targets are in a real region.
        self.write_config(overlay(text, settings, tables, timing, no_link, changes), *nodes)

    def start_patroni(self, machine: Machine, program: str = "patroni") -> None:
        machine.run("sh", "-euc", f"mount -t tmpfs tmpfs /dev/shm; install -d -o postgres {HOME}")
        machine.path(f"{HOME}/patroni.yml").write_text(json.dumps(_patroni_settings(machine.name)))
        argv = ("env", "-C", HOME, program, "patroni.yml")
        machine.spawn(*as_user("postgres"), *argv, log=f"{machine.name}.patroni.log")

    def kill_database(self, node: str) -> None:
        """Kill Patroni and PostgreSQL on a node with SIGKILL. Its agent keeps running."""
        for pid in self.machines[node].processes():
            with suppress(psutil.NoSuchProcess):  # A child may have exited with its parent.
                if (process := psutil.Process(pid)).username() == "postgres":
                    process.kill()

    def query(self, address: str, statement: str) -> str:
        """Return the result of an SQL statement that a client in the VPC sends, or "" if it fails."""
        argv = ("psql", "-h", address, "-U", "postgres", "-XAtqc", statement)
        return self.vpc.run(*argv, env={"PGCONNECT_TIMEOUT": "2"}, check=False).strip()

    def wait_writable_on(self, node: str) -> None:
        """Wait until the hierarchy is in service on `node`, and a write through the virtual IP reaches it."""
        self.wait_in_service(node, TIMEOUT_S, HIERARCHY)
        write = "CREATE TEMP TABLE written (); SELECT pg_read_file('/proc/sys/kernel/hostname')"
        self.wait_until(lambda: self.query(VIRTUAL_ADDRESS, write) == node, TIMEOUT_S, f"{node} takes writes")

    def wait_replicating(self) -> None:
        """Wait until the replica streams from the primary.

        The `pg_basebackup` that creates the replica also streams, but the replica connects up to 5 s later.
        A switchover in between would leave the old primary on a diverged timeline.
        """
        streaming = (
            "SELECT count(*) FROM pg_stat_replication "
            "WHERE state = 'streaming' AND application_name <> 'pg_basebackup'"
        )
        self.wait_until(lambda: self.query(VIRTUAL_ADDRESS, streaming) == "1", TIMEOUT_S, "a replica streams")

    def switch_over(self, leader: str, candidate: str) -> bool:
        """Ask Patroni for a switchover, and return whether it was accepted."""
        request = json.dumps({"leader": leader, "candidate": candidate})
        url = f"http://{ADDRESSES[leader]}:8008/switchover"
        return "uccessfully" in self.vpc.run("curl", "-s", "-d", request, url, check=False)


def _patroni_settings(name: str) -> dict[str, Any]:
    address = ADDRESSES.get(name, CLIENTS[0])
    partners = [member for other, member in RAFT_MEMBERS.items() if other != name]
    return {
        "scope": HIERARCHY,
        "name": name,
        "raft": {"data_dir": f"{HOME}/raft", "self_addr": RAFT_MEMBERS[name], "partner_addrs": partners},
        "restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{address}:8008"},
        "watchdog": {"mode": "off"},  # The nodes share the host's kernel.
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 8}, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": "0.0.0.0:5432",
            "connect_address": f"{address}:5432",
            "data_dir": f"{HOME}/data",
            "bin_dir": str(POSTGRESQL),
            "pgpass": f"{HOME}/pgpass",
            "authentication": {
                "superuser": {"username": "postgres"},
                "replication": {"username": "postgres"},
            },
            "parameters": {"shared_buffers": "16MB", "unix_socket_directories": HOME},
            "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
            "basebackup": {"checkpoint": "fast"},
        },
    }


@pytest.mark.long
@pytest.mark.parametrize("kill", [PatroniLab.kill_database, PatroniLab.power_off])
def test_route_and_address_follow_patroni_switchover_and_failover(
    kill: Callable[[PatroniLab, str], None], request: pytest.FixtureRequest
) -> None:
    if os.geteuid() != 0:
        pytest.skip("needs root, for the user postgres")
    assert shutil.which("patroni"), "Patroni is not installed. Run `make setup`."
    with PatroniLab() as lab:
        request.node.stash[LOGS] = lab.log_tails
        lab.cloud.route_local_traffic(lab.vpc, VIRTUAL_ADDRESS)
        lab.start()
        lab.start_patroni(lab.vpc, "patroni_raft_controller")
        # The primary is not the hierarchy's preferred node, so only the check can select it.
        lab.start_patroni(lab.machines["db-02"])
        lab.wait_writable_on("db-02")
        lab.start_patroni(lab.machines["db-01"])
        lab.wait_replicating()
        lab.wait_until(
            lambda: "the status is 503" in lab.kage_text("db-02", "explain", HIERARCHY),
            TIMEOUT_S,
            "the replica is known",
        )
        lab.wait_until(
            lambda: "once the tracked check passes" in lab.kage_text("db-02", "status"),
            TIMEOUT_S,
            "the replica counts as a standby",
        )
        with pytest.raises(CommandFailedError, match="the status is 503"):
            lab.kage_text("db-02", "in-service", HIERARCHY, "--node", "db-01")

        lab.wait_until(lambda: lab.switch_over("db-02", "db-01"), TIMEOUT_S, "Patroni switches over")
        lab.wait_writable_on("db-01")
        assert VIRTUAL_ADDRESS not in lab.machines["db-02"].run("ip", "address")
        lab.wait_replicating()

        kill(lab, "db-01")
        lab.wait_writable_on("db-02")
        assert not lab.events("db-02", "resource-failed")
