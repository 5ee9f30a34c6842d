"""Tests takeovers and handovers while a node's firewall drops all inbound traffic, or only TCP."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.cluster import Cluster, now_ms
from tests.machines.lab import HIERARCHY

pytestmark = pytest.mark.cluster


@contextmanager
def dropping(cluster: Cluster, node: str, match: str) -> Iterator[None]:
    """Drop the node's inbound packets that match an nft expression, for the duration of the block."""
    rules = f"table inet grey {{\nchain input {{\ntype filter hook input priority 0\n{match} drop\n}}\n}}\n"
    cluster.machines[node].run("nft", "-f", "-", stdin=rules)
    try:
        yield
    finally:
        cluster.machines[node].run("nft", "delete", "table", "inet", "grey")


@pytest.mark.parametrize(
    "cluster", [{"cluster.on_authority_lost": "stop", "cluster.stop_timeout": "4s"}], indirect=True
)
def test_standby_takes_over_from_owner_that_receives_nothing(cluster: Cluster) -> None:
    with dropping(cluster, "db-01", "iifname != lo"):
        cluster.wait_in_service("db-02")
        assert not cluster.holds_address("db-01")


@pytest.mark.long
def test_switchover_works_and_alarm_is_raised_without_tcp_between_nodes(cluster: Cluster) -> None:
    mark = now_ms()
    with dropping(cluster, "db-02", "iifname != lo tcp flags == syn"):
        cluster.wait_for_event(mark, "db-01", "path-impaired", within_s=90)
        cluster.kage_text("db-01", "in-service", HIERARCHY, "--node", "db-02")
        cluster.wait_in_service("db-02")
