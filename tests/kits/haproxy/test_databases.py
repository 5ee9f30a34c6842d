"""Tests of HAProxy's built-in database health checks against real PostgreSQL and MariaDB servers."""

from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Tools
from tests.kits.databases.conftest import DatabaseFactory, make_database, template
from tests.kits.databases.servers import Database, Mariadb, Postgresql
from tests.kits.haproxy.clients import free_address, pool_stats, serving
from tests.machines.machine import wait_until

__all__ = ["make_database", "template"]  # fixtures
KINDS: dict[Any, tuple[type[Database], str]] = {
    "pgsql": (Postgresql, "listen_addresses = '{host}'\nport = {port}"),
    "mysql": (Mariadb, "skip-networking = 0\nbind-address = {host}\nport = {port}"),
}


@pytest.mark.parametrize("check", KINDS)
def test_backend_state_follows_database_availability(
    check: Any, make_database: DatabaseFactory, tools: Tools
) -> None:
    (kind, listens), at = KINDS[check], free_address()
    database = make_database(kind)
    database.configure(listens.format(host=at.host, port=at.port))
    database.restore()
    database.query("CREATE USER haproxy")

    def wait_for(state: str) -> None:
        wait_until(
            lambda: [each.state for each in pool_stats(tools).members] == [state], 30, f"it is {state}"
        )

    table = PoolTable(members=(str(at),), protocol="tcp", check=check, check_user="haproxy")
    with serving(tools, Pool("shop", table)):
        wait_for("up")
        database.remove()
        wait_for("down")
        database.restore()
        wait_for("up")
