"""Measure the outage that a client observes during a failover and during a switchover."""

import time
from collections.abc import Iterator
from contextlib import ExitStack

from agent.api.reports import TimelineReport
from tests.bench.figures import Figure, medians
from tests.machines.client import Client, now_s
from tests.machines.lab import EXAMPLE, HIERARCHY, NODES, PORT, ClusterLab
from tests.machines.settings import Settings
from tests.released.checkout import RELEASED, VERSIONS

STABLE_S = 0.5  # How long the client must be served before and after each measurement.
TIMEOUT_S = 30.0
# With the `balanced` preset, a restarted node votes again after about 2 s. The owner then ends its extended
# lease in the arbiter's record, which the restarted node reads within another 2 s. A failover before that
# read takes longer, because the wait for the arbiter's vote starts only when the new record is seen.
JUST_REJOINED_S = 3.0
SETTLED_S = 6.0
RESOURCE = f"hierarchy.{HIERARCHY}.resource"
ADDRESS_AND_ROUTE: Settings = {
    f"{RESOURCE}.cyss_cbgrn": None,
    f"{RESOURCE}.cyde_5_0": None,
    f"{RESOURCE}.fs-dir1": None,
    f"{RESOURCE}.ip-vip.depends_on": [],
}
ENGINE = ("python3", "-BES", str(EXAMPLE / "apps/cyde.py"), "start", str(PORT), "/run/data", "/run/lock")


def outages(preset: str, times: int) -> Iterator[Figure]:
    """Measure switchovers and failovers of the demo's hierarchy from the active node to the other one."""
    with ClusterLab({"cluster.preset": preset}) as lab:
        client = _start_cluster(lab)
        samples = [_switchover(lab, client) for _ in range(times)]
        yield _figure(f"switchover, {preset}", samples, 0.3)
        samples = [_failover(lab, client, SETTLED_S) for _ in range(times)]
        yield _figure(
            f"failover after a power cut, {preset}", samples, {"balanced": 2.4, "fast": 0.6}[preset]
        )
        if preset == "balanced":
            samples = [_failover(lab, client, JUST_REJOINED_S) for _ in range(times)]
            yield _figure(f"the same, {JUST_REJOINED_S:.0f} s after the standby's return", samples, None)


def switchover_by_release(times: int) -> Iterator[Figure]:
    """Measure switchovers of the two latest releases and of this tree.

    The three clusters take turns, so that a change in the host's speed affects all of them.
    """
    versions = {VERSIONS[commit]: commit for commit in RELEASED[-2:]} | {"this tree": None}
    with ExitStack() as stack:
        clusters = {}
        for version, commit in versions.items():
            lab = stack.enter_context(ClusterLab({"cluster.preset": "balanced"}))
            for node in NODES:
                lab.install(node, commit)
            clusters[version] = lab
            _start_cluster(lab).stop()
        samples = {version: list[tuple[float, TimelineReport]]() for version in versions}
        for _ in range(times):
            for version, lab in clusters.items():
                client = lab.start_client()
                _wait_until_ready(lab, client)
                samples[version].append(_switchover(lab, client))
                client.stop()
    for version, measured in samples.items():
        yield _figure(f"switchover, {version}", measured, None)


def address_and_route(times: int) -> Iterator[Figure]:
    """Measure switchovers of only an IP address and a route, with the application always running on both
    nodes.
    """
    with ClusterLab(ADDRESS_AND_ROUTE) as lab:
        client = _start_cluster(lab, ENGINE)
        samples = [_switchover(lab, client) for _ in range(times)]
        yield _figure("switchover of address and route only, balanced", samples, 0.05)


def address_beside_route(times: int) -> Iterator[Figure]:
    """Measure switchovers of an IP address and a route that do not depend on each other.

    The result has no budget. It is reported for comparison with `address_and_route`.
    """
    with ClusterLab({**ADDRESS_AND_ROUTE, f"{RESOURCE}.route-vip.depends_on": []}) as lab:
        client = _start_cluster(lab, ENGINE)
        samples = [_switchover(lab, client) for _ in range(times)]
        yield _figure("the same, address beside route", samples, None)


def removal(times: int) -> Iterator[Figure]:
    """Measure how long it takes to remove an IP address and a route on a node without a network."""
    with ClusterLab(ADDRESS_AND_ROUTE) as lab:
        lab.start()  # A new node starts nothing before it has contacted its peer.
        lab.begin_on("db-01")
        seconds = []
        for _ in range(times):
            lab.wait_in_service("db-01")
            lab.network.cut("db-01")
            lab.api("db-01").take_out_of_service(HIERARCHY)
            lab.wait_until(lambda: lab.hierarchy("db-01").nodes["db-01"].phase == "stopped", 10, "stopped")
            seconds.append((lab.events("db-01", "out-of-service")[-1].took_ms or 0) / 1_000)
            lab.network.heal()
            lab.api("db-01").bring_in_service(HIERARCHY, "db-01")
        yield Figure("remove of address and route, no network", "s", tuple(seconds), 0.2)


def _start_cluster(lab: ClusterLab, application: tuple[str, ...] | None = None) -> Client:
    lab.start()
    for node in NODES:
        if application:
            lab.machines[node].run(*application)
    lab.begin_on("db-01")
    client = lab.start_client()
    _wait_until_ready(lab, client)
    return client


def _wait_until_ready(lab: ClusterLab, client: Client) -> None:
    """Wait until both nodes are eligible, all comm paths are up and the client is being served."""
    lab.wait_until(
        lambda: (
            all(status.eligible for node in NODES for status in lab.hierarchy(node).nodes.values())
            and all(peer.comm == "up" for node in NODES for peer in lab.status(node).nodes)
        ),
        TIMEOUT_S,
        "both nodes are eligible to run the hierarchy",
    )
    stable_at = now_s() + STABLE_S
    lab.wait_until(lambda: client.working_since(stable_at), TIMEOUT_S, "the client is served")


def _failover(lab: ClusterLab, client: Client, delay_s: float) -> tuple[float, TimelineReport]:
    """Cut the active node's power after `delay_s`, measure the outage, and restart the node."""
    time.sleep(delay_s)
    active, standby = _roles(lab)
    since = now_s()
    lab.power_off(active)
    sample = _measure_outage(lab, client, since, standby)
    lab.start(active)
    _wait_until_ready(lab, client)
    return sample


def _switchover(lab: ClusterLab, client: Client) -> tuple[float, TimelineReport]:
    active, standby = _roles(lab)
    since = now_s()
    lab.api(active).bring_in_service(HIERARCHY, standby)
    sample = _measure_outage(lab, client, since, standby)
    _wait_until_ready(lab, client)
    return sample


def _measure_outage(
    lab: ClusterLab, client: Client, since: float, new_owner: str
) -> tuple[float, TimelineReport]:
    """Wait until node `new_owner` serves the client steadily, and return the longest outage and the move's
    timeline.

    Only outages after the time `since` count.
    """
    lab.wait_in_service(new_owner)
    stable_at = now_s() + STABLE_S
    lab.wait_until(lambda: client.working_since(stable_at), TIMEOUT_S, "the client is served again")
    return client.outage_s(since, stable_at), lab.timelines(new_owner)[0]


def _roles(lab: ClusterLab) -> tuple[str, str]:
    active = next(node for node in NODES if lab.in_service(node))
    return active, next(node for node in NODES if node != active)


def _figure(label: str, samples: list[tuple[float, TimelineReport]], budget_s: float | None) -> Figure:
    steps = [
        [(step.name.partition(" of ")[0], step.length_ms) for step in timeline.steps]
        for _, timeline in samples
    ]
    return Figure(f"{label}: outage", "s", tuple(outage for outage, _ in samples), budget_s, medians(steps))
