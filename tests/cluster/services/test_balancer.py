"""Tests what clients of a load balancer experience when backends and balancer nodes fail and return."""

import signal
from collections.abc import Iterator, Mapping

import pytest

from agent.api.event_filter import HistoryQuery
from agent.api.reports.balancers import PoolMemberView
from tests.cluster.cluster import LONG_DEAD_AFTER, TIMEOUT_S, Cluster, now_ms
from tests.machines.client import now_s
from tests.machines.lab import CLIENTS, HIERARCHY, NODES, VIRTUAL_ADDRESS
from tests.machines.load_balancers import BACKEND_PORT, BACKENDS, BALANCER_SETTINGS, WEB_PORT, Backends
from tests.machines.visitors import LoadGenerator, summary

# With the default `dead_after`, a two-second pause of a balancer node would cause a failover and errors.
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.parametrize("cluster", [{**BALANCER_SETTINGS, **LONG_DEAD_AFTER}], indirect=True),
]

RATE = 50.0
FIRST = next(iter(BACKENDS))


def backend_views(cluster: Cluster, node: str) -> Mapping[str, PoolMemberView]:
    """Return the backends by name, as the balancer on `node` reports them, or {} if it has no report yet."""
    (pool,) = cluster.api(node).pools()
    names = {f"{address}:{BACKEND_PORT}": name for name, address in BACKENDS.items()}
    return {names[each.name]: each for each in pool.nodes[node].members} if node in pool.nodes else {}


def wait_state(cluster: Cluster, state: str, *names: str) -> None:
    """Wait until both balancers report the named backends in the given state."""

    def holds() -> bool:
        found = [backend_views(cluster, node) for node in NODES]
        return all(name in each and each[name].state == state for each in found for name in names)

    cluster.wait_until(holds, TIMEOUT_S, f"{names} are {state}")


@pytest.fixture
def members(cluster: Cluster) -> Iterator[Backends]:
    """Provide running backends that both balancers have checked.

    The fixture first waits for the state "down", because a backend that was never checked also counts as up.
    """
    wait_state(cluster, "down", *BACKENDS)
    members = Backends(cluster.vpc)
    try:
        wait_state(cluster, "up", *BACKENDS)
        yield members
    finally:
        members.kill_all()


@pytest.fixture
def stays(cluster: Cluster) -> Iterator[None]:
    """Put the hierarchy in maintenance, so that late health checks on one balancer cause no failover."""
    cluster.kage("db-01", "maintenance", "on", HIERARCHY)
    yield
    cluster.kage("db-01", "maintenance", "off", HIERARCHY)


@pytest.fixture
def visitors(cluster: Cluster, members: Backends) -> Iterator[LoadGenerator]:
    """Provide a load generator, once the VPC has applied its routes and requests reach the balancer."""
    visitors = LoadGenerator(cluster.vpc, (VIRTUAL_ADDRESS, WEB_PORT), CLIENTS[0], RATE)
    wait_backend_responds(cluster, visitors, FIRST)
    yield visitors
    visitors.stop()


def wait_backend_responds(cluster: Cluster, visitors: LoadGenerator, name: str) -> None:
    """Wait until the backend `name` has responded to a request that was sent after this call."""
    since_s = now_s()
    cluster.wait_until(
        lambda: any(each.responder == name for each in visitors.results(since_s)),
        TIMEOUT_S,
        f"{name} answers",
    )


def assert_all_served(visitors: LoadGenerator, since_s: float) -> None:
    """Assert that every request since `since_s` got the status 200."""
    found = visitors.results(since_s)
    assert {each.status for each in found} == {200}, summary(found)


@pytest.mark.usefixtures("stays")
def test_backend_crash_or_hang_fails_only_requests_that_it_had_accepted(
    cluster: Cluster, members: Backends, visitors: LoadGenerator
) -> None:
    mark, begun_s = now_ms(), now_s()
    members.kill(FIRST)
    killed_s = now_s()
    wait_state(cluster, "down", FIRST)
    members.start(FIRST)
    wait_state(cluster, "up", FIRST)
    wait_backend_responds(cluster, visitors, FIRST)
    assert_all_served(visitors, killed_s)

    members.send(FIRST, signal.SIGSTOP)
    wait_state(cluster, "down", FIRST)
    excluded_s = now_s()
    members.kill(FIRST)
    members.start(FIRST)
    wait_state(cluster, "up", FIRST)
    wait_backend_responds(cluster, visitors, FIRST)

    assert_all_served(visitors, excluded_s)
    # The backend may have begun the requests that it had accepted, so they are not repeated.
    assert {result.status for result in visitors.results(begun_s)} <= {200, 502}
    told = cluster.events_since(mark, "db-01", "member-down", "member-up")
    of_first = [each.kind for each in told if BACKENDS[FIRST] in each.text]
    # On a busy host, a backend may miss three checks at any time, which adds further events.
    assert len(of_first) >= 4, told
    assert of_first == (["member-down", "member-up"] * len(of_first))[: len(of_first)], told
    assert cluster.events_since(mark, "db-02", "member-down") == [], "visitors don't come there"


@pytest.mark.usefixtures("stays")
def test_draining_and_restarting_each_backend_causes_no_failed_request(
    cluster: Cluster, members: Backends, visitors: LoadGenerator
) -> None:
    def is_idle(name: str) -> bool:
        found = backend_views(cluster, "db-01")
        return name in found and found[name].under_way == 0

    begun_s = now_s()
    for name, address in BACKENDS.items():
        cluster.kage("db-02", "drain", address)
        wait_state(cluster, "draining", name)
        cluster.wait_until(lambda name=name: is_idle(name), TIMEOUT_S, f"{name} has no request")
        members.kill(name)
        members.start(name)
        cluster.kage("db-02", "drain", address, "--end")
        wait_backend_responds(cluster, visitors, name)
    assert_all_served(visitors, begun_s)


def test_requests_succeed_after_balancer_failover_and_during_node_return(
    cluster: Cluster, visitors: LoadGenerator
) -> None:
    cluster.network.cut("db-01")
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    wait_backend_responds(cluster, visitors, FIRST)  # The VPC applies route changes with a short delay.
    taken_over_s = now_s()
    cluster.network.heal("db-01")
    cluster.start("db-01")
    cluster.wait_eligible("db-01")
    wait_backend_responds(cluster, visitors, FIRST)
    assert_all_served(visitors, taken_over_s)


def test_health_is_down_on_every_node_while_no_backend_serves(cluster: Cluster, members: Backends) -> None:
    def is_down() -> list[bool]:
        return [cluster.api(node).health().state == "down" for node in NODES]

    cluster.wait_until(lambda: not any(is_down()), TIMEOUT_S, "the service is up")
    members.kill_all()
    cluster.wait_until(lambda: all(is_down()), TIMEOUT_S, "the health state is down")
    # A scrape does not wait for peers, so a standby shows the state of the backends one scrape later.
    down = 'kagemusha_health_state{state="down"} 1'
    cluster.wait_until(
        lambda: down in cluster.api("db-02").metrics(), TIMEOUT_S, "the metrics show the state"
    )

    def outage() -> str:
        return cluster.api("db-02").availability(HistoryQuery()).hierarchies[0].spans[-1].why

    cluster.wait_until(lambda: "backends are healthy" in outage(), TIMEOUT_S, "the report lists the outage")
    mark = now_ms()
    standby = next(node for node in NODES if node != cluster.api("db-01").status().hierarchies[0].owner)
    cluster.kage("db-01", "in-service", HIERARCHY, "--node", standby)
    cluster.wait_until(
        lambda: cluster.events_since(mark, standby, "pool-down"), TIMEOUT_S, "the new owner raises the alarm"
    )
    members.start(FIRST)
    cluster.wait_until(lambda: not any(is_down()), TIMEOUT_S, "the health state is no longer down")
