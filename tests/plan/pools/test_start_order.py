"""Tests that `kage start --all` and `kage stop --all` follow the `after` dependencies."""

import signal
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.plan.pools.start_order import Together, ordering_constraints
from tests.support.loopback import KAGE, ROOT
from tests.support.waiting import wait_until
from tests.support.workers import POOL_TIMEOUT_S, WorkerCluster, workers

pytestmark = pytest.mark.slow


def constraints_by_name(after: dict[str, list[str]], *balancers: str) -> dict[str, Together]:
    found = ordering_constraints(after, pools=("shop",), balancers=balancers, stopped_with_all=())
    return {each.name: each for each in found}


def test_database_stops_after_dependents_and_balancer_stops_last() -> None:
    found = constraints_by_name({"db": [], "web": [], "shop": ["db"]}, "web")
    assert found["shop"].is_pool
    assert {name: each.starts_after for name, each in found.items()} == {"db": [], "web": [], "shop": ["db"]}
    assert {name: each.stops_after for name, each in found.items()} == {
        "db": ["shop"],
        "web": ["db", "shop"],
        "shop": [],
    }


@given(st.lists(st.tuples(st.sets(st.integers(0, 6)), st.booleans()), min_size=1, max_size=7))
def test_stop_order_has_no_cycles_and_respects_dependencies(drawn: list[tuple[set[int], bool]]) -> None:
    after = {str(i): [str(j) for j in waits if j < i] for i, (waits, _) in enumerate(drawn)}
    found = constraints_by_name(after, *(str(i) for i, (_, is_balancer) in enumerate(drawn) if is_balancer))
    stopped = list[str]()
    while len(stopped) < len(found):
        able = [each.name for each in found.values() if set(each.stops_after) <= {*stopped}]
        new = [name for name in able if name not in stopped]
        assert new, f"{stopped} are stopped, and nothing else can be"
        stopped += new
    assert all(stopped.index(name) < stopped.index(each) for name in after for each in after[name])


def kage(made: WorkerCluster, node: str, *arguments: str) -> subprocess.Popen[str]:
    """Start a `kage` subprocess against the node's agent."""
    socket = str(made.agents[node].runtime / "agent.sock")
    return subprocess.Popen(
        [*KAGE, "--socket", socket, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
    )


def kage_output(made: WorkerCluster, node: str, *arguments: str) -> str:
    """Run `kage` against the node's agent, assert that it succeeds, and return its output."""
    command = kage(made, node, *arguments)
    text, _ = command.communicate(timeout=POOL_TIMEOUT_S)
    assert command.returncode == 0, text
    return text


def actions_except(action: str) -> set[str]:
    return {"restore", "remove", "recover", "quick-check"} - {action}


def add_hierarchies(home: Path) -> None:
    """Add the hierarchy `jobs` and the independent `old`, and make `jobs` and the pool start after `app`."""
    config = home / "cluster.toml"
    text = config.read_text().replace('mode = "automatic"\n', 'mode = "automatic"\nafter = ["app"]\n')
    # Both workers get an instance regardless of load.
    text = text.replace('nodes = ["w1", "w2", "w3"]', 'nodes = ["w1", "w2"]')
    text += """
[hierarchy.jobs]
nodes = ["a", "b"]
after = ["app"]

[hierarchy.jobs.resource.cron]
kit = "generic"
id = "cron"
restore = "{here}/script"
remove = "{here}/script"

[hierarchy.old]
nodes = ["a", "b"]

[hierarchy.old.resource.relic]
kit = "generic"
id = "relic"
restore = "{here}/script"
remove = "{here}/script"
"""
    config.write_text(text.replace("{here}", str(home)))


def test_all_option_follows_order_and_skips_individually_stopped_hierarchy(tmp_path: Path) -> None:
    def runs(tag: str) -> bool:
        return any(tmp_path.glob(f"?.{tag}"))

    with workers(tmp_path) as made:
        add_hierarchies(tmp_path)
        made.start_agents("a", "b", "w1", "w2")
        made.wait_active_on("w1", "w2")
        wait_until(lambda: runs("relic") and runs("cron") and runs("web"), POOL_TIMEOUT_S)
        kage_output(made, "a", "out-of-service", "old")

        before = len(made.calls(*actions_except("remove")))
        (tmp_path / "w2.shop-app.remove.hangs").touch()
        asked = kage(made, "b", "out-of-service", "--all")
        wait_until(lambda: made.active_workers() == {"w2"}, POOL_TIMEOUT_S)
        assert asked.stdout is not None
        assert any("jobs is out of service" in line for line in asked.stdout), "else it continues, too"
        assert not runs("cron")
        asked.send_signal(signal.SIGINT)
        with asked:
            told = asked.stdout.read()  # This includes the output that is already buffered.
        assert "still in progress on the cluster: shop; not yet processed: app" in told, (
            told,
            asked.returncode,
        )
        assert runs("web"), "what the shop needs runs while the shop does"

        (tmp_path / "w2.shop-app.remove.hangs").unlink()
        assert "Everything is out of service" in kage_output(made, "a", "out-of-service", "--all")
        assert not runs("web")
        assert made.active_workers() == set()
        removed = [each.split()[2] for each in made.calls(*actions_except("remove"))[before:]]
        assert removed[-2:] == ["web", "db"]

        before = len(made.calls(*actions_except("restore")))
        told = kage_output(made, "b", "in-service", "--all")
        assert (
            "old stays out of service because an operator stopped the service individually, not with --all"
            in told
        )
        assert told.endswith("Everything else is in service.\n")
        made.wait_active_on("w1", "w2")
        restored = [each.split()[2] for each in made.calls(*actions_except("restore"))[before:]]
        assert restored[:2] == ["db", "web"]
        assert sorted(restored[2:]) == ["cron", "shop-app", "shop-app"]
