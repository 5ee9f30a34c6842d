"""The scenario of `make demo`: a failover, switchovers and network failures, with the checks for each
step.
"""

from dataclasses import dataclass, field

from agent.api.reports import TimelineReport
from tests.demo import partition
from tests.demo.helpers import (
    WAIT_TIMEOUT_S,
    DemoMetrics,
    Routes,
    is_eligible,
    measure_outage,
    print_line,
    require,
    require_routes,
    show_routes,
    step,
    wait_fully_up,
)
from tests.machines.client import Client, now_s
from tests.machines.lab import HIERARCHY, VIRTUAL_ADDRESS, ClusterLab

# These limits must hold on any host, even though it runs both nodes, fake AWS, the client and unrelated work.
# `make bench` checks the stricter performance budgets, which assume an idle host.
MAX_FAILOVER_OUTAGE_S = 3.5  # In the balanced preset, dead_after and takeover_margin account for 2.1 s.
MAX_SWITCHOVER_OUTAGE_S = 1.0
MAX_PARTITION_OUTAGE_S = 1.0  # No resource moves, so this covers only scheduling delays on a busy host.


@dataclass(kw_only=True)
class Metrics(DemoMetrics):
    """The measurements that are written to build/demo.json."""

    failover_outage_s: float = 0.0
    switchover_outage_s: float = 0.0  # The shortest of three switchovers.
    switchover_outages_s: list[float] = field(default_factory=list)
    routes_before: Routes = field(default_factory=dict)
    routes_after: Routes = field(default_factory=dict)
    timeline: TimelineReport | None = None
    parted_outage_s: float = 0.0  # With both comm paths cut, while both nodes reach AWS.
    parted_story: list[str] = field(default_factory=list)
    cut_outage_s: float = 0.0  # With the owner isolated from all networks.
    cut_harmless_s: float = 0.0  # Time from the isolation until the owner self-fenced.
    cut_story: list[str] = field(default_factory=list)
    cut_timeline: TimelineReport | None = None


def run(lab: ClusterLab, metrics: Metrics) -> None:
    """Run all steps of the failover demo and record their measurements in `metrics`.

    Raise DemoFailedError, CommandFailedError or WaitTimeoutError if a step fails.
    """
    client = _start_cluster(lab, metrics)
    _lose_power(lab, client, metrics)
    _rejoin(lab)
    _switch_back(lab, client, metrics)
    _isolate_owner(lab, client, metrics)
    _rejoin(lab)
    _partition_nodes(lab, client, metrics)
    client.stop()


def _start_cluster(lab: ClusterLab, metrics: Metrics) -> Client:
    step("Starting db-01 and db-02 in two availability zones, with two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    client = lab.start_client()
    lab.wait_until(lambda: client.working_since(0), WAIT_TIMEOUT_S, "the client's writes are acknowledged")
    lab.wait_until(lambda: is_eligible(lab, "db-02"), WAIT_TIMEOUT_S, "db-02 is eligible to take over")
    wait_fully_up(lab, "db-01")
    print(lab.kage_text("db-01", "status"))
    print_line(f"A client in each application subnet writes through {VIRTUAL_ADDRESS} every 5 ms.")
    metrics.routes_before = lab.cloud.routes()
    show_routes(lab, metrics.routes_before)
    return client


def _lose_power(lab: ClusterLab, client: Client, metrics: Metrics) -> None:
    step("Cutting the power of db-01: its links go down and all its processes are killed")
    since = now_s()
    lab.network.cut("db-01")
    lab.power_off("db-01")
    lab.wait_in_service("db-02", WAIT_TIMEOUT_S)
    metrics.failover_outage_s = measure_outage(lab, client, since)
    metrics.timeline = _report_failover_timeline(lab)
    metrics.routes_after = lab.cloud.routes()
    show_routes(lab, metrics.routes_after)
    require_routes(lab, metrics.routes_before, "db-01")
    require_routes(lab, metrics.routes_after, "db-02")
    metrics.check_limit("Outage measured by the client", metrics.failover_outage_s, MAX_FAILOVER_OUTAGE_S)


def _rejoin(lab: ClusterLab) -> None:
    step("Restarting db-01: it rejoins as the standby, and the service stays on db-02")
    lab.network.heal("db-01")
    lab.start("db-01")
    lab.wait_until(lambda: is_eligible(lab, "db-01"), WAIT_TIMEOUT_S, "db-01 is eligible to take over")
    wait_fully_up(lab, "db-02")
    require(lab.in_service("db-02"), f"{HIERARCHY} moved away from db-02 without an operator command")
    print(lab.kage_text("db-02", "status"))


def _switch_back(lab: ClusterLab, client: Client, metrics: Metrics) -> None:
    step(f"Switching back: kage switchover {HIERARCHY} --node db-01")
    outages = [_switchover(lab, client, "db-01")]
    require_routes(lab, lab.cloud.routes(), "db-01")
    wait_fully_up(lab, "db-01")
    print_line(f"Outage measured by the client: {outages[0]:.3f} s. Switching to db-02 and back again.")
    outages += [_switchover(lab, client, node) for node in ("db-02", "db-01")]
    metrics.switchover_outages_s = [round(outage, 3) for outage in outages]
    metrics.switchover_outage_s = min(outages)  # Other load on the host can only lengthen an outage.
    print_line(f"Outages measured by the client: {', '.join(f'{outage:.3f}' for outage in outages)} s")
    metrics.check_limit("Shortest switchover outage", metrics.switchover_outage_s, MAX_SWITCHOVER_OUTAGE_S)


def _isolate_owner(lab: ClusterLab, client: Client, metrics: Metrics) -> None:
    wait_fully_up(lab, "db-01")
    lab.wait_until(lambda: is_eligible(lab, "db-02"), WAIT_TIMEOUT_S, "db-02 is eligible to take over")
    step("Isolating db-01 from all networks: it self-fences, and then db-02 takes over")
    metrics.cut_outage_s, metrics.cut_harmless_s, metrics.cut_story = partition.isolate_owner(lab, client)
    metrics.cut_timeline = _report_failover_timeline(lab)
    print(lab.kage_text("db-02", "status"))
    metrics.check_limit("Outage measured by the client", metrics.cut_outage_s, MAX_FAILOVER_OUTAGE_S)


def _partition_nodes(lab: ClusterLab, client: Client, metrics: Metrics) -> None:
    step("Cutting both comm paths while both nodes reach AWS: the owner obtains the arbiter's vote")
    metrics.parted_outage_s, metrics.parted_story = partition.partition_nodes(lab, client)
    metrics.check_limit(
        "Longest wait measured by the client", metrics.parted_outage_s, MAX_PARTITION_OUTAGE_S
    )


def _report_failover_timeline(lab: ClusterLab) -> TimelineReport:
    newest = next((report for report in lab.timelines("db-02") if report.cause == "failover"), None)
    require(newest is not None and newest.complete, "db-02 has no complete timeline of the failover")
    print("\n" + lab.kage_text("db-02", "timeline"))
    assert newest is not None
    return newest


def _switchover(lab: ClusterLab, client: Client, node: str) -> float:
    lab.wait_until(lambda: is_eligible(lab, node), WAIT_TIMEOUT_S, f"{node} is eligible to take over")
    since = now_s()
    print(lab.kage_text(node, "switchover", HIERARCHY, "--node", node))
    lab.wait_in_service(node, WAIT_TIMEOUT_S)
    return measure_outage(lab, client, since)
