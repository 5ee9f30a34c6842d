"""The mirror demo: two virtual machines keep identical data through a switchover and a power cut.

The machines are emulated and many times slower than real hosts, so the measurements are not checked against
limits.
"""

from dataclasses import dataclass, field

from agent.api.reports import TimelineReport
from agent.api.reports.mirrors import ResyncDetails
from agent.cli.show.timeline import timelines_page
from agent.cli.ui.mirror import mirrors_page
from agent.cli.ui.status import status_page
from agent.terminal.screen import Screen
from tests.demo.helpers import (
    DemoMetrics,
    is_eligible,
    print_line,
    require,
    require_routes,
    show_routes,
    step,
)
from tests.lab.disk import some
from tests.lab.mirrored_cluster import ORDER, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.client import now_s
from tests.machines.records import RecordWriter
from tests.machines.reference import HIERARCHY, NODES, VIRTUAL_ADDRESS

RECORDS_PER_STEP = 50  # Records to write after each step of the scenario.
MB = 1_000_000


@dataclass(kw_only=True)
class Metrics(DemoMetrics):
    """The contents of build/demo-lab.json. Times are measured on emulated machines with `dead_after` at
    10 s.
    """

    disk_bytes: int = 0
    first_copy: ResyncDetails | None = None
    start: TimelineReport | None = None
    switchover_wait_s: float = 0.0  # The client's longest wait for an acknowledgement.
    switchover: TimelineReport | None = None
    failover_wait_s: float = 0.0
    failover: TimelineReport | None = None
    rejoin: ResyncDetails | None = None
    records_acknowledged: int = 0
    records_missing: list[int] = field(default_factory=list)
    differing_chunks: list[int] = field(default_factory=list)


def run(lab: MirroredCluster, metrics: Metrics) -> None:
    """Run the mirror scenario, from two blank disks to the final comparison of both replicas.

    Raise DemoFailedError, CommandFailedError or WaitTimeoutError if a step fails.
    """
    first, second = NODES
    _create_mirror(lab, metrics, first)
    records = lab.start_records()
    print_line(f"An external client writes numbered records through {VIRTUAL_ADDRESS}, one at a time.")
    _switch_over(lab, metrics, records, second)
    _lose_power(lab, metrics, records, second, first)
    _rejoin(lab, metrics, records, first, second)
    _compare(lab, metrics, records, first)


def _create_mirror(lab: MirroredCluster, metrics: Metrics, first: str) -> None:
    step("Booting two virtual machines, each with its own kernel and a blank disk")
    lab.start()
    lab.wait_connected(first)
    step(f"Creating the mirror: kage mirror create mirror-dir1 {first} --mkfs {lab.filesystem}")
    lab.create(first)
    lab.wait_in_service(first, WAIT_TIMEOUT_S)
    metrics.start = _report_timeline(lab, first, "start")
    show_routes(lab, lab.cloud.routes())
    step("Copying the data to the other node while the service runs, until its replica is in sync")
    lab.wait_in_sync(first)
    metrics.disk_bytes = lab.disk_bytes(first)
    metrics.first_copy = _report_resync(lab, first, _other(first))
    _print_status(lab, first)
    print()


def _switch_over(lab: MirroredCluster, metrics: Metrics, records: RecordWriter, target: str) -> None:
    step(f"Switching over: kage switchover {HIERARCHY} --node {target}")
    lab.wait_until(lambda: is_eligible(lab, target), WAIT_TIMEOUT_S, f"{target} is eligible to take over")
    since = now_s()
    lab.switch_over(target)
    metrics.switchover_wait_s = _measure_wait(records, since)
    removed = lab.removed(_other(target))
    print_line(f"{_other(target)} removed {', '.join(removed)}.")
    require(removed == [*reversed(ORDER)], "the resources were not removed in top-down order")
    metrics.switchover = _report_timeline(lab, target, "switchover")
    require_routes(lab, lab.cloud.routes(), target)
    _verify_records(lab, metrics, records, target)
    lab.wait_in_sync(target)


def _lose_power(
    lab: MirroredCluster, metrics: Metrics, records: RecordWriter, owner: str, standby: str
) -> None:
    step(f"Cutting the power of {owner}, which also loses half of its unflushed disk writes")
    since = now_s()
    lab.power_cut(owner, some(seed=4))
    lab.wait_in_service(standby, WAIT_TIMEOUT_S)
    metrics.failover_wait_s = _measure_wait(records, since)
    metrics.failover = _report_timeline(lab, standby, "failover")
    require_routes(lab, lab.cloud.routes(), standby)
    _verify_records(lab, metrics, records, standby)
    _print_status(lab, standby)


def _rejoin(
    lab: MirroredCluster, metrics: Metrics, records: RecordWriter, source: str, returning: str
) -> None:
    step(f"Powering on {returning}: a resync copies the writes it missed and discards those only it had")
    lab.start(returning)
    lab.wait_in_sync(source)
    metrics.rejoin = _report_resync(lab, source, returning)
    require(metrics.rejoin.kind == "union", "the resync copied the whole disk instead of the changed blocks")
    require(lab.in_service(source), f"{HIERARCHY} moved away from {source} without an operator command")
    records.wait_more(RECORDS_PER_STEP, WAIT_TIMEOUT_S)


def _compare(lab: MirroredCluster, metrics: Metrics, records: RecordWriter, owner: str) -> None:
    step("Stopping the client, powering off both machines, and comparing their disks from the host")
    records.stop()
    _verify_records(lab, metrics, records, owner)
    lab.shut_down(owner)
    metrics.differing_chunks = lab.differing_chunks()
    require(not metrics.differing_chunks, f"the replicas differ in {len(metrics.differing_chunks)} chunks")
    print_line("The replicas are identical, block for block.")


def _other(node: str) -> str:
    return next(other for other in NODES if other != node)


def _measure_wait(records: RecordWriter, since: float) -> float:
    """Wait for more acknowledged records, then print and return the client's longest wait after `since`."""
    records.wait_more(RECORDS_PER_STEP, WAIT_TIMEOUT_S)
    waited_s = records.longest_wait_s(since)
    print_line(f"Longest wait of the client for an acknowledgement: {waited_s:.1f} s")
    return waited_s


def _verify_records(lab: MirroredCluster, metrics: Metrics, records: RecordWriter, owner: str) -> None:
    acknowledged = len(records.acknowledged())
    metrics.records_missing = lab.missing(records, owner)
    metrics.records_acknowledged = acknowledged
    print_line(
        f"Records acknowledged so far: {acknowledged}; missing on {owner}: {len(metrics.records_missing)}"
    )
    require(not metrics.records_missing, f"acknowledged records are missing: {metrics.records_missing}")


def _report_resync(lab: MirroredCluster, source: str, target: str) -> ResyncDetails:
    resync, size = lab.last_resync(source, target), lab.disk_bytes(target)
    copied = f"{target} received {resync.bytes / MB:.1f} MB of its {size / MB:.1f} MB disk"
    print_line(f"{copied} in {resync.seconds:.0f} s ({resync.kind} resync).")
    return resync


def _report_timeline(lab: MirroredCluster, node: str, cause: str) -> TimelineReport:
    """Print and return the node's latest timeline with the given cause, and verify the bottom-up restore
    order.
    """
    newest = next((report for report in lab.timelines(node) if report.cause == cause), None)
    require(newest is not None and newest.complete, f"{node} has no complete timeline of a {cause}")
    assert newest is not None
    screen = Screen.for_stdout()
    print()
    screen.show(timelines_page([newest], width=screen.width, bar="█" if screen.terminal else "#"))
    print()
    restored = lab.restored(node)
    print_line(f"{node} restored {', '.join(restored)}.")
    require(
        restored == [tag for tag in ORDER if tag in restored],
        "the resources were not restored in bottom-up order",
    )
    return newest


def _print_status(lab: MirroredCluster, node: str) -> None:
    """Print the output of `kage status` and `kage mirror status`.

    The output is rendered on the host, because `kage` takes about 15 s in an emulated guest.
    """
    screen = Screen.for_stdout()
    print()
    screen.show(status_page(lab.status(node), terminal=screen.terminal))
    print()
    screen.show(mirrors_page(lab.api(node).mirrors()))
