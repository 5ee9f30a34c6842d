"""Tests that random configuration changes yield one consistent history despite partitions and agent kills."""

import os
import random
import re
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from agent.api.reports.configuration import APPLIED_WITHIN_S
from tests.cluster.cluster import MAX_OUTAGE_S, MUTATING_ACTIONS, TIMEOUT_S, Cluster, now_ms
from tests.machines.client import now_s
from tests.machines.lab import CONFIG, HIERARCHY, NODES
from tests.machines.machine import CommandFailedError

pytestmark = [pytest.mark.exhaustive, pytest.mark.start_first, pytest.mark.cluster]

CHANGES = int(os.environ.get("KAGE_CHANGES", "10"))
STANDBY = "db-02"
# Gives a killed owner's agent enough time to restart before its guardian fences the node.
VERY_LONG_DEAD_AFTER = {"cluster.dead_after": "30s"}
EXTRA = f"""
[hierarchy.{HIERARCHY}.resource.extra]
kit = "generic"
id = "extra"
restore = "/bin/true"
remove = "/bin/true"
quick_check = "/bin/true"
"""


def random_change(text: str, rng: random.Random) -> str:
    """Return `text` with a random change: a new check interval, a comment, or a resource added or removed."""
    match rng.randrange(3):
        case 0:
            return re.sub(
                r'check_interval = "\d+ms"', f'check_interval = "{rng.randrange(400, 600)}ms"', text, count=1
            )
        case 1:
            return f"# {rng.randrange(1_000)}\n{text}"
        case _:
            return text.replace(EXTRA, "") if EXTRA in text else text + EXTRA


def cut_off(cluster: Cluster) -> None:
    """Disconnect the standby. Disconnecting the owner would cause a failover, which other tests cover."""
    cluster.network.cut(STANDBY, "eth0", "eth1")


def kill(node: str) -> Callable[[Cluster], None]:
    """Return a fault that kills the agent of `node`. Its supervisor restarts it immediately."""
    return lambda cluster: cluster.agents[node].signal(signal.SIGKILL)


@pytest.mark.timeout(600 + 20 * CHANGES)
@pytest.mark.parametrize("cluster", [VERY_LONG_DEAD_AFTER], indirect=True)
@pytest.mark.long
def test_changes_under_faults_keep_history_consistent_and_service_running(cluster: Cluster) -> None:
    dice, mark = random.Random(CHANGES), now_ms()
    client = cluster.start_client()
    cluster.wait_served(client)
    began_s = now_s()
    for _ in range(CHANGES):
        node = dice.choice(NODES)
        path = Path(CONFIG).with_name("new.toml")
        text = random_change(cluster.api(node).config().text, dice)
        cluster.machines[node].run("sh", "-c", f"cat > {path} <<'EOF'\n{text}EOF")
        fail = dice.choice([cut_off, kill("db-01"), kill("db-02")])
        fault = threading.Timer(dice.uniform(0.1, 1.0), fail, [cluster])
        fault.start()
        with suppress(CommandFailedError):  # The change may be rejected, or its outcome may be unknown.
            argv = ("config", "apply", str(path), "--timeout", "5s")
            cluster.kage_text(node, *argv, timeout_s=APPLIED_WITHIN_S + 20)
        fault.join()
        cluster.network.heal()
        cluster.wait_until(lambda: _agree(cluster), 3 * TIMEOUT_S, "all nodes have the same configuration")
        cluster.wait_connected()
    outage_s = client.outage_s(began_s, now_s())
    client.stop()
    histories = [{each["number"]: each["digest"] for each in _history(cluster, node)} for node in NODES]
    common = histories[0].keys() & histories[1].keys()
    assert [histories[0][each] for each in common] == [histories[1][each] for each in common]
    touched = [
        call for node in NODES for at, call in cluster.timed_calls(node, *MUTATING_ACTIONS) if at >= mark
    ]
    assert touched == []
    assert outage_s < MAX_OUTAGE_S
    assert cluster.actions(mark) == []
    assert cluster.events_since(mark, "db-01", "move-begun", "out-of-service", "resource-failed") == []


def _agree(cluster: Cluster) -> bool:
    return len({cluster.api(node).config().text for node in NODES}) == 1


def _history(cluster: Cluster, node: str) -> list[dict[str, str]]:
    return cluster.kage(node, "config", "history")
