"""Checks that a command which names a hierarchy or a resource has the same result from every node."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

import pytest

from tests.cli.test_repeated_commands import WEB, Session, lose_owner
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

# At first, a is the owner and b is the standby. The node c only votes.
FAST_TRIO = cluster_toml("abc", hierarchies={"app": "ab"}) + 'check_interval = "1s"\n'
ON_A, ON_B = "app-db@a", "app-db@b"
Fault = Callable[[VirtualCluster], Awaitable[None]]


class Command(NamedTuple):
    """A command, the resources that run after it, and the hosts on which it starts something."""

    line: str
    runs: str
    starts_on: str = ""
    code: int = 0


class Result(NamedTuple):
    command: Command
    starts_and_stops: list[tuple[str, str, str]]
    term: int
    eligible: list[bool]


def fail_everywhere(*, repaired: str) -> Fault:
    """Return a step that breaks the resource on a and b, and repairs some hosts after the failover."""

    async def step(cluster: VirtualCluster) -> None:
        for name in "ab":
            cluster[name].broken.add("app-db")
        await asyncio.sleep(3)
        for name in repaired:
            cluster[name].broken.clear()

    return step


async def stall_messages(cluster: VirtualCluster) -> None:
    """Let the heartbeats, which carry the nodes' reports, overtake the messages of the next second."""
    cluster.network.configure(passes_tcp=False)
    cluster.loop.call_later(1, partial(cluster.network.configure, passes_tcp=True))


async def lose_b(cluster: VirtualCluster) -> None:
    cluster["b"].power_off()
    await asyncio.sleep(12)


class Script(NamedTuple):
    config: str
    nodes: str  # The nodes from which the commands are sent.
    steps: Sequence[Command | Fault]

    async def run_from(self, node: str, cluster: VirtualCluster) -> list[Result]:
        session, results = Session(cluster), list[Result]()
        await session.prepare(self.config, ())
        for step in self.steps:
            if not isinstance(step, Command):
                await step(cluster)
                continue
            since_s = cluster.now_s
            code = (await session.run(f"{node}: {step.line}")).code
            await asyncio.sleep(1.5)
            view, happenings = cluster["c"].status().hierarchies[0], cluster.history
            changes = [(kind, host, detail) for at_s, kind, host, detail in happenings if at_s >= since_s]
            starts_on = "".join(dict.fromkeys(host for kind, host, _ in changes if kind == "started"))
            command = Command(step.line, session.running(), starts_on, code)
            results.append(Result(command, changes, view.term, [on.eligible for on in view.nodes.values()]))
        return results


SCRIPTS = {
    "recover": Script(
        FAST_TRIO,
        "abc",
        [
            *(fail_everywhere(repaired="b"), stall_messages, Command("recover app-db", ON_B, "b")),
            *(fail_everywhere(repaired="ab"), stall_messages, Command("recover app-db", ON_A, "a")),
            *(fail_everywhere(repaired="a"), stall_messages, Command("recover app-db", ON_A, "a")),
            Command("switchover app --node b", ON_A, code=1),
            Command("recover app-db", ON_A),
            *(fail_everywhere(repaired="ab"), Command("start app", ON_B, "b")),
        ],
    ),
    "recover without the owner": Script(
        FAST_TRIO, "ac", [fail_everywhere(repaired=""), lose_b, Command("recover app-db", "", code=1)]
    ),
    "moves": Script(
        FAST_TRIO,
        "abc",
        [
            Command("stop app", ""),
            Command("recover app-db", ""),
            Command("start app --node b", ON_B, "b"),
            Command("restart app", ON_B, "b"),
            Command("stop app", ""),
            Command("start app", ON_A, "a"),
            Command("switchover app", ON_B, "b"),
            Command("switchover app --node a", ON_A, "a"),
            Command("maintenance on app --stop", ""),
            Command("maintenance off app", ON_A, "a"),
            Command("drill switchover app --yes", ON_B, "b"),
            Command("drill resource-failed app-db --yes", ON_A, "a"),
            Command("extend app c", ON_A),
            Command("unextend app b", ON_A),
        ],
    ),
    "resources": Script(
        FAST_TRIO + WEB,
        "abc",
        [
            Command("stop web", ON_A),
            Command("start web", f"{ON_A} web@a", "a"),
            Command("restart web", f"{ON_A} web@a", "a"),
        ],
    ),
    "confirm": Script(
        FAST_TRIO + '[hierarchy.app.confirm_failover]\ntimeout = "10min"\ndefault = "no"\n',
        "bc",
        [lose_owner, Command("confirm app no", ""), Command("confirm app yes", ON_B, "b")],
    ),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_commands_have_the_same_results_from_every_node(name: str) -> None:
    script = SCRIPTS[name]
    results = {node: simulate(partial(script.run_from, node)) for node in script.nodes}
    commands = [step for step in script.steps if isinstance(step, Command)]
    for node in script.nodes:
        assert [result.command for result in results[node]] == commands, f"sent from {node}"
        assert results[node] == results[script.nodes[0]], f"sent from {node}"


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ("switchover app --node a", "another command has kept app on a"),
        ("switchover app --node c", "another move has taken app to c"),
        ("stop app", "an operator has taken app out of service"),
    ],
)
def test_overtaken_switchover_gives_the_reason(other: str, reason: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", stop="2s"))
        await asyncio.sleep(1)
        first = asyncio.create_task(cluster["b"].kage("switchover", "app", "--node", "b", "--timeout", "10s"))
        await asyncio.sleep(0.5)
        assert (await cluster["a"].kage(*other.split())).code == 0
        result = await first
        assert result.code == 1
        assert f"the switchover to b was overtaken: {reason}" in result.stderr

    simulate(scenario)
