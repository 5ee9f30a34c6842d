"""Tests a load balancer's cache with real agents."""

import pytest

from agent.api.reports.balancers import PoolDetails
from tests.cluster.cluster import TIMEOUT_S, Cluster
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS
from tests.machines.load_balancers import BALANCER_SETTINGS, Backends
from tests.support.capabilities import needs, program

pytestmark = pytest.mark.cluster


@needs(program("curl"))
@pytest.mark.parametrize("dark", [{**BALANCER_SETTINGS, "pool.shop.cache_mib": 8}], indirect=True)
def test_purge_reaches_owner_and_standby_that_still_has_entries(dark: Cluster) -> None:
    cluster, backends = dark, Backends(dark.vpc)
    cluster.start()
    cluster.begin_on("db-01")
    cluster.wait_settled("db-01")

    def details(node: str) -> PoolDetails:
        return cluster.api("db-02").pools()[0].nodes.get(node, PoolDetails())

    def is_hit() -> bool:
        curl = ("curl", "-fsi", "--noproxy", "*", "--interface", CLIENTS[0])
        retries = ("--retry", "10", "--retry-delay", "1", "--retry-all-errors", "--connect-timeout", "2")
        return "\nage:" in cluster.vpc.run(*curl, *retries, f"http://{VIRTUAL_ADDRESS}/static").lower()

    def purge() -> None:
        assert cluster.api("db-02").purge_cache("shop").text == "the cache of shop is purged"

    def move_to(node: str) -> None:
        cluster.wait_eligible(node)
        cluster.begin_on(node)
        cluster.wait_settled(node)

    assert [is_hit(), is_hit()] == [False, True]
    cluster.wait_until(lambda: details("db-01").cache_hits == 1, TIMEOUT_S, "the hit is reported")
    purge()
    assert [is_hit(), is_hit()] == [False, True]
    move_to("db-02")
    assert [is_hit(), is_hit()] == [False, True]
    purge()
    move_to("db-01")
    assert [is_hit(), is_hit()] == [False, True]
    backends.kill_all()
