"""The demo's two network failures: a partition between the nodes, and complete isolation of the owner."""

from tests.aws_server import Call
from tests.demo.helpers import (
    WAIT_TIMEOUT_S,
    format_events,
    measure_outage,
    print_line,
    require,
    require_routes,
    wait_fully_up,
)
from tests.machines.client import Client, now_s
from tests.machines.lab import HIERARCHY, NODES, ClusterLab

PARTITION_DURATION_S = 5.0  # Longer than two lease periods.


def partition_nodes(lab: ClusterLab, client: Client) -> tuple[float, list[str]]:
    """Cut both comm paths between the nodes while both still reach AWS, verify the outcome, and heal the
    paths.

    Return the client's outage in seconds, and the nodes' events as lines of text.
    """
    since, before = now_s(), len(_vote_requests(lab))
    lab.network.partition(*NODES)
    lab.wait_until(
        lambda: now_s() > since + PARTITION_DURATION_S and all(_sees_peer_lost(lab, node) for node in NODES),
        WAIT_TIMEOUT_S,
        "each node has declared the other lost",
    )
    outage_s = measure_outage(lab, client, since)
    votes = [call.key.removeprefix("AKIA").lower() for call in _vote_requests(lab)[before:]]
    require(lab.in_service("db-02"), f"{HIERARCHY} is no longer in service on its owner db-02")
    states = {resource.nodes["db-01"].state for resource in lab.hierarchy("db-01").resources}
    require(states == {"OSU"}, f"db-01 runs resources of {HIERARCHY}, although it is not the owner")
    require("db-02" in votes, "db-02 did not request the arbiter's vote")
    lines = format_events(lab, since, *NODES)
    for line in lines:
        print_line(line)
    print_line(
        f"Vote requests to the arbiter: {votes.count('db-02')} by db-02, {votes.count('db-01')} by db-01"
    )
    for node in NODES:
        print("\n" + lab.kage_text(node, "status"))

    lab.network.heal()
    wait_fully_up(lab, "db-02")
    require_routes(lab, lab.cloud.routes(), "db-02")
    return outage_s, lines


def isolate_owner(lab: ClusterLab, client: Client) -> tuple[float, float, list[str]]:
    """Isolate the owner db-01 from all networks, and verify that it self-fences before db-02 starts any
    resource.

    Return the client's outage, the time from the cut until db-01 self-fenced (both in seconds), and the
    events as lines of text.
    """
    lab.start_pulse("db-01")
    since = now_s()
    lab.network.cut("db-01")
    lab.wait_in_service("db-02", WAIT_TIMEOUT_S)
    outage_s = measure_outage(lab, client, since)
    lab.wait_until(lambda: not lab.machines["db-01"].on, WAIT_TIMEOUT_S, "db-01 has fenced itself")
    fenced_s = lab.last_pulse_ms("db-01") / 1_000 - since
    started_s = lab.first_restore_ms(round(since * 1_000), "db-02") / 1_000 - since
    lines = [
        *format_events(lab, since, "db-02"),
        f"+{fenced_s:5.2f} s  db-01 has self-fenced; none of its processes is running",
        f"+{started_s:5.2f} s  db-02 starts to restore resources",
    ]
    for line in sorted(lines):
        print_line(line)
    require(fenced_s < started_s, "db-02 started to restore resources while db-01 was still running")
    require_routes(lab, lab.cloud.routes(), "db-02")
    return outage_s, fenced_s, sorted(lines)


def _sees_peer_lost(lab: ClusterLab, node: str) -> bool:
    return all(peer.standing in {"self", "lost"} for peer in lab.status(node).nodes)


def _vote_requests(lab: ClusterLab) -> list[Call]:
    return lab.cloud.journal("dynamodb:PutItem")
