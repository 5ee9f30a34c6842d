"""The scenario of `make demo`: a failover, switchovers and network failures, with the checks for each
step.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from agent.api.reports import TimelineReport
from tests.demo import partition
from tests.demo.stage import (
    WITHIN_S,
    Measured,
    Routes,
    fully_up,
    is_fit,
    measured,
    require,
    require_routes,
    say,
    show_routes,
    step,
)
from tests.machines.client import Client, now_s
from tests.machines.lab import HIERARCHY, VIRTUAL_ADDRESS, ClusterLab

# These limits must hold on any host, even though it runs both nodes, fake AWS, the client and unrelated work.
# `make bench` checks the stricter performance budgets, which assume an idle host.
LOST_LIMIT_S = 3.5  # In the balanced preset, dead_after and takeover_margin account for 2.1 s.
SWITCHOVER_LIMIT_S = 1.0
PARTED_LIMIT_S = 1.0  # No resource moves, so this covers only scheduling delays on a busy host.


@dataclass(kw_only=True)
class Figures(Measured):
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


def tell(lab: ClusterLab, figures: Figures) -> None:
    """Run all steps of the failover demo and record their measurements in `metrics`.

    Raise DemoFailedError, CommandFailedError or WaitTimeoutError if a step fails.
    """
    client = _begin(lab, figures)
    _lose_power(lab, client, figures)
    _come_back(lab)
    _move_back(lab, client, figures)
    _cut_off(lab, client, figures)
    _come_back(lab)
    _part(lab, client, figures)
    client.stop()


def _begin(lab: ClusterLab, figures: Figures) -> Client:
    step("Starting db-01 and db-02 in two availability zones, with two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    client = lab.start_client()
    lab.wait_until(lambda: client.working_since(0), WITHIN_S, "the client's writes are acknowledged")
    lab.wait_until(lambda: is_fit(lab, "db-02"), WITHIN_S, "db-02 is eligible to take over")
    fully_up(lab, "db-01")
    print(lab.kage_text("db-01", "status"))
    say(f"A client in each application subnet writes through {VIRTUAL_ADDRESS} every 5 ms.")
    figures.routes_before = lab.cloud.routes()
    show_routes(lab, figures.routes_before)
    return client


def _lose_power(lab: ClusterLab, client: Client, figures: Figures) -> None:
    step("Cutting the power of db-01: its links go down and all its processes are killed")
    since = now_s()
    lab.network.cut("db-01")
    lab.power_off("db-01")
    lab.wait_in_service("db-02", WITHIN_S)
    figures.failover_outage_s = measured(lab, client, since)
    figures.timeline = _failovers_timeline(lab)
    figures.routes_after = lab.cloud.routes()
    show_routes(lab, figures.routes_after)
    require_routes(lab, figures.routes_before, "db-01")
    require_routes(lab, figures.routes_after, "db-02")
    figures.judge("Outage measured by the client", figures.failover_outage_s, LOST_LIMIT_S)


def _come_back(lab: ClusterLab) -> None:
    step("Restarting db-01: it rejoins as the standby, and the service stays on db-02")
    lab.network.heal("db-01")
    lab.start("db-01")
    lab.wait_until(lambda: is_fit(lab, "db-01"), WITHIN_S, "db-01 is eligible to take over")
    fully_up(lab, "db-02")
    require(lab.in_service("db-02"), f"{HIERARCHY} moved away from db-02 without an operator command")
    print(lab.kage_text("db-02", "status"))


def _move_back(lab: ClusterLab, client: Client, figures: Figures) -> None:
    step(f"Switching back: kage in-service {HIERARCHY} --node db-01")
    outages = [_switchover(lab, client, "db-01")]
    require_routes(lab, lab.cloud.routes(), "db-01")
    fully_up(lab, "db-01")
    say(f"Outage measured by the client: {outages[0]:.3f} s. Switching to db-02 and back again.")
    outages += [_switchover(lab, client, node) for node in ("db-02", "db-01")]
    figures.switchover_outages_s = [round(outage, 3) for outage in outages]
    figures.switchover_outage_s = min(outages)  # Other load on the host can only lengthen an outage.
    say(f"Outages measured by the client: {', '.join(f'{outage:.3f}' for outage in outages)} s")
    figures.judge("Shortest switchover outage", figures.switchover_outage_s, SWITCHOVER_LIMIT_S)


def _cut_off(lab: ClusterLab, client: Client, figures: Figures) -> None:
    fully_up(lab, "db-01")
    lab.wait_until(lambda: is_fit(lab, "db-02"), WITHIN_S, "db-02 is eligible to take over")
    step("Isolating db-01 from all networks: it self-fences, and then db-02 takes over")
    figures.cut_outage_s, figures.cut_harmless_s, figures.cut_story = partition.cut_off(lab, client)
    figures.cut_timeline = _failovers_timeline(lab)
    print(lab.kage_text("db-02", "status"))
    figures.judge("Outage measured by the client", figures.cut_outage_s, LOST_LIMIT_S)


def _part(lab: ClusterLab, client: Client, figures: Figures) -> None:
    step("Cutting both comm paths while both nodes reach AWS: the owner obtains the arbiter's vote")
    figures.parted_outage_s, figures.parted_story = partition.part(lab, client)
    figures.judge("Longest wait measured by the client", figures.parted_outage_s, PARTED_LIMIT_S)


def _failovers_timeline(lab: ClusterLab) -> TimelineReport:
    newest = next((report for report in lab.timelines("db-02") if report.cause == "failover"), None)
    require(newest is not None and newest.complete, "db-02 has no complete timeline of the failover")
    print("\n" + lab.kage_text("db-02", "timeline"))
    assert newest is not None
    return newest


def _switchover(lab: ClusterLab, client: Client, node: str) -> float:
    lab.wait_until(lambda: is_fit(lab, node), WITHIN_S, f"{node} is eligible to take over")
    since = now_s()
    print(lab.kage_text(node, "in-service", HIERARCHY, "--node", node))
    lab.wait_in_service(node, WITHIN_S)
    return measured(lab, client, since)
