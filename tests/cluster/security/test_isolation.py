"""Tests a cluster's isolation from unprivileged local users, other clusters and invalid traffic, all at
once.
"""

import json
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import HierarchyView
from agent.reconfig.active import SAVED_CONFIG_FILE, SAVED_KEYS_FILE
from tests.cluster.cluster import LONG_DEAD_AFTER, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import HIERARCHY, NODES
from tests.machines.machine import wait_until
from tests.machines.reference import KAGE, RUNTIME, environment
from tests.support.capabilities import ROOT, require
from tests.support.reset_guard import PROGRAM

pytestmark = pytest.mark.cluster

PORT, ADDRESSES = 7400, "10.0.3.4,10.0.12.4,10.0.6.4,10.0.14.4"
SECONDS = "5"
HERE = Path(__file__).parents[1]
STATE = "/mnt/disk/state"  # In the lab, every user can list this directory.
PRIVATE = (
    f"{RUNTIME}/agent.sock",
    "/mnt/disk/etc/cluster.key",
    *(
        f"{STATE}/{each}"
        for each in (SAVED_KEYS_FILE, SAVED_CONFIG_FILE, "state.db", "events.jsonl", "journal/any")
    ),
)
NEIGHBOUR = f"""
[cluster]
name = "neighbour"
key_file = "/mnt/disk/neighbour/key"
port = 7500
dead_after = "8s"

[arbiter]
kind = "dynamodb"
table = "kagemusha"

[self_fence]
command = ["/bin/false"]

[comm_path.eni-0]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"

[comm_path.eni-1]
priority = 2
db-01 = "10.0.12.4"
db-02 = "10.0.14.4"

[hierarchy.{HIERARCHY}]
nodes = ["db-01", "db-02"]

[hierarchy.{HIERARCHY}.resource.till]
kit = "generic"
id = "till"
restore = "/bin/true"
remove = "/bin/true"
quick_check = "/bin/true"
"""


@contextmanager
def neighbour(cluster: Cluster) -> Iterator[None]:
    """Run a second cluster on the same hosts, with the same hierarchy name and the same arbiter table."""
    key, running = secrets.token_hex(32), []
    try:
        for node in NODES:
            folder = cluster.disk(node) / "neighbour"
            folder.mkdir()
            (folder / "cluster.toml").write_text(NEIGHBOUR)
            (folder / "key").write_text(key)
            (folder / "key").chmod(0o400)
            machine, inside = cluster.machines[node], "/mnt/disk/neighbour"
            machine.run(*PROGRAM, f"{inside}/cluster.toml")
            where = ("--state-dir", f"{inside}/state", "--runtime-dir", "/run/neighbour")
            argv = (KAGE, "agent", "--config", f"{inside}/cluster.toml", "--node", node, *where)
            running.append(machine.spawn(*argv, log=f"{node}.neighbour.log", env=environment(node)))

        def serves() -> bool:
            api = AgentClient(cluster.machines["db-02"].path("/run/neighbour/agent.sock"), 5.0)
            try:
                return "running" in {each.phase for each in api.status().hierarchies[0].nodes.values()}
            except ApiError:
                return False

        wait_until(serves, 3 * TIMEOUT_S, "the neighbour's hierarchy is in service", 0.1)
        yield
    finally:
        for each in running:
            each.stop()


def stable_status(cluster: Cluster) -> HierarchyView:
    """Return the hierarchy's status without the fields that are expected to change.

    These are the remaining lease time, and the term, which advances past that of the foreign vote.
    """
    return replace(cluster.placement("db-01"), term=0)


def dropped(cluster: Cluster) -> int:
    """Return the total number of datagrams that both agents have dropped."""
    return sum(sum(cluster.status(node).counters.dropped.values()) for node in NODES)


@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_local_users_other_clusters_and_noise_cannot_read_or_disrupt_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    require(ROOT)
    recording = tmp_path / "recording"
    cluster.vpc.run(sys.executable, str(HERE / "capture.py"), str(recording), str(PORT), "20")
    before, touched, mark = stable_status(cluster), cluster.mutations(), now_ms()
    noise = dropped(cluster)
    agents = {node: cluster.agents[node].pid() for node in NODES}
    program = (sys.executable, str(HERE / "unprivileged_user.py"), SECONDS)
    foreign_vote = (sys.executable, str(HERE / "foreign_vote.py"), HIERARCHY)
    cluster.machines["db-02"].run(*foreign_vote, env=environment("db-02"))
    with neighbour(cluster):
        flood = (sys.executable, str(HERE.parent / "comm/flood.py"), SECONDS, str(recording), str(PORT))
        wire = cluster.vpc.spawn(*flood, *ADDRESSES.split(","), log="flood.log")
        users = [
            cluster.machines[node].spawn(
                *program, str(agents[node]), str(PORT), ADDRESSES, *PRIVATE, log=f"{node}.unprivileged.log"
            )
            for node in NODES
        ]
        assert [each.wait(60) for each in (wire, *users)] == [0, 0, 0]
        assert [json.loads(each.log.read_text()) for each in users] == [[], []]
    assert dropped(cluster) > noise + 1_000
    cluster.wait_for_event(mark, "db-01", "arbiter-trouble", within_s=60)
    assert {node: cluster.agents[node].pid() for node in NODES} == agents
    assert stable_status(cluster) == before
    assert cluster.mutations() == touched
    lost = ("peer-lost", "path-down", "ownership-sought", "ownership-lost", "resource-failed")
    assert not [event for node in NODES for event in cluster.events_since(mark, node, *lost)]
