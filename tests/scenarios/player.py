"""A player for scenario transcripts, which are golden files of commands and the simulated cluster's replies.

A line that starts with `> ` is a command (see `Player`), and a line that starts with `#` is a comment. All
other lines are replies: the notices with the seconds since the start, the answers to operator commands, and
then the state of each node that has changed. `replay_transcript(text)` returns the transcript with the
replies of the current code, which a test compares with the file.

By default, a transcript starts with two nodes and an arbiter, and the hierarchy in service on db-01. `> world
SETTING=VALUE ...` as the first command selects another cluster. With `cold=yes`, no agent is running yet.
"""

from dataclasses import replace

from agent.core.enums import Action, Quorum, Switchback
from agent.core.ids import NodeId, PathId, RequestId, Tag
from agent.core.messages import Command
from tests.core.reference import (
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    cluster,
    groupware,
    recover,
    take_out_of_service,
    with_resource,
)
from tests.simulated.machine import Machine
from tests.simulated.script import FAILS, HANGS, UNANSWERED, WORKS
from tests.simulated.setting import Setting
from tests.simulated.world import World

RESULTS = {"fails": FAILS, "hangs": HANGS, "unanswered": UNANSWERED, "works": WORKS}
UNITS = {"ms": 1, "s": 1_000, "min": 60_000}
SETTLE_MS = 5_000


def replay_transcript(text: str) -> str:
    """Run the transcript's commands, and return the transcript with the replies that the cluster gives
    now.
    """
    player, lines = Player(), list[str]()
    for line in text.splitlines():
        if line.startswith("> "):
            lines += [line, *player.execute(line.removeprefix("> ")), ""]
        elif line.startswith("#"):
            lines.append(line)
    player.world.verify()
    return "\n".join(lines)


def duration_ms(text: str) -> int:
    """Convert a duration such as "5s", "250ms" or "2min" to milliseconds."""
    number = text.rstrip("msin")
    return int(number) * UNITS[text.removeprefix(number)]


class Player:
    """An interpreter that executes transcript commands on a simulated cluster.

    The commands act on hosts, the network or resources, or are `kage` commands of an operator.
    """

    def __init__(self) -> None:
        self._create_world({})

    def execute(self, line: str) -> list[str]:
        """Execute one transcript command, and return the lines of its reply."""
        tokens = line.split()
        if not (
            self._run_host_command(tokens)
            or self._run_network_command(tokens)
            or self._run_resource_command(tokens)
        ):
            self._run_operator_command(tokens)
        return [*self._notices(), *self._answers(), *self._changes()]

    def _create_world(self, settings: dict[str, str]) -> None:
        nodes = (A, B, C)[: int(settings.get("nodes", "2"))]
        spec = groupware(nodes=nodes, switchback=Switchback(settings.get("switchback", "intelligent")))
        if "no_failover" in settings:
            spec = with_resource(spec, Tag(settings["no_failover"]), failover=False)
        quorum = Quorum(settings.get("quorum", "majority"))
        arbiter = quorum is Quorum.MAJORITY
        self.world = World(
            cluster(spec, nodes=nodes, quorum=quorum, arbiter=arbiter), Setting(may_partition=not arbiter)
        )
        if "cold" not in settings:
            self.world.start()
            self.world.run(SETTLE_MS)
            assert self.world.in_service(GROUPWARE) == [A]
        self._started_at, self._notices_seen = self.world.now, len(self.world.notices)
        self._answered = set[RequestId]()
        self._last_states = {machine.name: _host_state(machine) for machine in self.world.machines.values()}

    def _run_host_command(self, tokens: list[str]) -> bool:
        world = self.world
        match tokens:
            case ["world", *settings]:
                self._create_world(dict(setting.split("=") for setting in settings))
            case ["run", time]:
                world.run(duration_ms(time))
            case ["start", *nodes]:
                world.start(*map(NodeId, nodes))
            case ["stop", node]:
                world.stop(NodeId(node))
            case ["crash", node]:
                world.crash(NodeId(node))
            case ["kill", node]:
                world.power_off(NodeId(node))
            case ["boot", node]:
                world.boot(NodeId(node))
            case ["pause", node, time]:
                world.pause(NodeId(node), duration_ms(time))
            case ["disk", node, ("full" | "free") as state]:
                world.machines[NodeId(node)].disk_full = state == "full"
            case _:
                return False
        return True

    def _run_network_command(self, tokens: list[str]) -> bool:
        network, arbiter = self.world.network, self.world.arbiter
        match tokens:
            case ["cut", path, sender, "->", receiver]:
                network.cut(PathId(path), NodeId(sender), NodeId(receiver))
            case ["cut", path, one, "<->", other]:
                network.cut(PathId(path), NodeId(one), NodeId(other))
                network.cut(PathId(path), NodeId(other), NodeId(one))
            case ["part", one, other]:
                network.partition(NodeId(one), NodeId(other))
            case ["part", node, "from", "the", "arbiter"]:
                arbiter.unreachable.add(NodeId(node))
            case ["heal"]:
                network.heal()
                arbiter.heal()
            case _:
                return False
        return True

    def _run_resource_command(self, tokens: list[str]) -> bool:
        world = self.world
        match tokens:
            case ["break", node, tag]:
                world.break_resource(NodeId(node), Tag(tag))
            case ["kit", node, tag, action, turn]:
                world.script.always(NodeId(node), Tag(tag), Action(action), RESULTS[turn])
            case ["kits", "well"]:
                world.script.clear()
            case ["reload", "without", tag]:
                spec = world.cluster.hierarchies[0]
                remaining = tuple(resource for resource in spec.resources if resource.tag != tag)
                world.reload(replace(world.cluster, hierarchies=(replace(spec, resources=remaining),)))
            case _:
                return False
        return True

    def _run_operator_command(self, tokens: list[str]) -> None:
        match tokens:
            case ["in-service", *node, "at", receiver]:
                command: Command = bring_in_service(NodeId(node[0]) if node else None)
            case ["out-of-service", "at", receiver]:
                command = take_out_of_service()
            case ["recover", tag, "at", receiver]:
                command = recover(Tag(tag))
            case _:
                raise ValueError(f"no such command: {' '.join(tokens)}")
        self.world.command(NodeId(receiver), command)

    def _notices(self) -> list[str]:
        new, self._notices_seen = self.world.notices[self._notices_seen :], len(self.world.notices)
        return [
            f"  {(at - self._started_at) / 1_000:8.3f} {node} {notice.severity.value:7} {notice.kind.value}"
            f"{f' {notice.tag}' if notice.tag else ''}: {notice.text}"
            for at, node, notice in new
        ]

    def _answers(self) -> list[str]:
        new = [answer for request, answer in self.world.answers.items() if request not in self._answered]
        self._answered |= {answer.request for answer in new}
        return [f"  {'accepted' if answer.accepted else 'refused'}: {answer.text}" for answer in new]

    def _changes(self) -> list[str]:
        """Return one line for each node whose state has changed since the previous command."""
        before = self._last_states
        self._last_states = {machine.name: _host_state(machine) for machine in self.world.machines.values()}
        differences = {node: _difference(before[node], now) for node, now in self._last_states.items()}
        return [f"  {node}: {difference}" for node, difference in differences.items() if difference]


def _host_state(machine: Machine) -> tuple[str, dict[Tag, str]]:
    """Return a summary of the host's state, and the displayed state of each resource."""
    if machine.agent is None:
        runs = ", ".join(sorted(machine.occupied)) or "nothing"
        return f"no agent; runs {runs}" if machine.powered else "off", {}
    state_machine = machine.agent.node.context.machines[GROUPWARE]
    resources = {
        report.tag: f"{report.state.value}{f'({report.action.value})' if report.action else ''}"
        for report in reversed(state_machine.reports())
    }
    return state_machine.phase.value, resources


def _difference(before: tuple[str, dict[Tag, str]], now: tuple[str, dict[Tag, str]]) -> str:
    changed = {tag: state for tag, state in now[1].items() if before[1].get(tag) != state}
    parts = [now[0]] if before[0] != now[0] else []
    if len(changed) == len(now[1]) and len(set(changed.values())) == 1:
        return " ".join([*parts, "all", *set(changed.values())])
    return " ".join([*parts, *(f"{tag}={state}" for tag, state in changed.items())])
