"""Tests that `kage in-service --all` and `kage out-of-service --all` follow the `after` dependencies."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from agent.pools.start_order import Together, in_order
from tests.support.loopback import KAGE, ROOT
from tests.support.waiting import wait_until
from tests.support.workers import WITHIN_S, Workers, workers


def order(after: dict[str, list[str]], *balancers: str) -> dict[str, Together]:
    found = in_order(after, pools=("shop",), balancers=balancers, stopped_with_all=())
    return {each.name: each for each in found}


def test_database_stops_after_dependents_and_balancer_stops_last() -> None:
    found = order({"db": [], "web": [], "shop": ["db"]}, "web")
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
    found = order(after, *(str(i) for i, (_, is_balancer) in enumerate(drawn) if is_balancer))
    stopped = list[str]()
    while len(stopped) < len(found):
        able = [each.name for each in found.values() if set(each.stops_after) <= {*stopped}]
        new = [name for name in able if name not in stopped]
        assert new, f"{stopped} are stopped, and nothing else can be"
        stopped += new
    assert all(stopped.index(name) < stopped.index(each) for name in after for each in after[name])


def kage(made: Workers, node: str, *words: str) -> subprocess.Popen[str]:
    """Start a `kage` subprocess against the node's agent."""
    socket = str(made.agents[node].runtime / "agent.sock")
    return subprocess.Popen(
        [*KAGE, "--socket", socket, *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
    )


def said(made: Workers, node: str, *words: str) -> str:
    """Run `kage` against the node's agent, assert that it succeeds, and return its output."""
    command = kage(made, node, *words)
    text, _ = command.communicate(timeout=WITHIN_S)
    assert command.returncode == 0, text
    return text


def but_for(action: str) -> set[str]:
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
        made.begin("a", "b", "w1", "w2")
        made.wait_up("w1", "w2")
        wait_until(lambda: runs("relic") and runs("cron") and runs("web"), WITHIN_S)
        said(made, "a", "out-of-service", "old")

        before = len(made.calls(*but_for("remove")))
        (tmp_path / "w2.shop-app.remove.hangs").touch()
        asked = kage(made, "b", "out-of-service", "--all")
        wait_until(lambda: made.up() == {"w2"}, WITHIN_S)
        assert asked.stdout is not None
        assert any("jobs is out of service" in line for line in asked.stdout), "else it continues, too"
        assert not runs("cron")
        asked.send_signal(signal.SIGINT)
        with asked:
            told = asked.stdout.read()  # This includes the output that is already buffered.
        assert "the agents continue with shop; not begun: app" in told, (told, asked.returncode)
        assert runs("web"), "what the shop needs runs while the shop does"

        (tmp_path / "w2.shop-app.remove.hangs").unlink()
        assert "everything is out of service" in said(made, "a", "out-of-service", "--all")
        assert not runs("web")
        assert made.up() == set()
        removed = [each.split()[2] for each in made.calls(*but_for("remove"))[before:]]
        assert removed[-2:] == ["web", "db"]

        before = len(made.calls(*but_for("restore")))
        told = said(made, "b", "in-service", "--all")
        assert "old stays out of service, as an operator stopped it alone" in told
        assert told.endswith("everything else is in service\n")
        made.wait_up("w1", "w2")
        restored = [each.split()[2] for each in made.calls(*but_for("restore"))[before:]]
        assert restored[:2] == ["db", "web"]
        assert sorted(restored[2:]) == ["cron", "shop-app", "shop-app"]
