"""Plays a transcript: commands, each with what the cluster then told and what became different.

A line that begins with `> ` is a command (see `Player`), one with `#` a remark; the rest are replies:
notices, with the seconds since the beginning, answers, then how those nodes stand that stand otherwise
than before. `played(text)` is the same transcript with the replies as they are now; a test compares the
two, a person reads the difference.

A transcript begins in a cluster of two nodes and an arbiter that has its hierarchy in service on db-01.
`> world SETTING=VALUE …` as its first command begins in another one; `cold=yes`: no agent runs yet.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.enums import Action, Quorum, Switchback
from agent.core.ids import NodeId, PathId, RequestId, Tag
from agent.core.messages import Command
from tests.core.reference import (
    GROUPWARE,
    A,
    B,
    C,
    bring,
    cluster,
    groupware,
    recover,
    take_out,
    with_resource,
)
from tests.simulated.machine import Machine
from tests.simulated.script import FAILS, HANGS, UNANSWERED, WORKS
from tests.simulated.setting import Setting
from tests.simulated.world import World

TURNS = {"fails": FAILS, "hangs": HANGS, "unanswered": UNANSWERED, "works": WORKS}
UNITS = {"ms": 1, "s": 1_000, "min": 60_000}
SETTLES_MS = 5_000


def played(text: str) -> str:
    """The transcript with the replies that the cluster gives now."""
    player, lines = Player(), list[str]()
    for line in text.splitlines():
        if line.startswith("> "):
            lines += [line, *player.do(line.removeprefix("> ")), ""]
        elif line.startswith("#"):
            lines.append(line)
    player.world.verify()
    return "\n".join(lines)


def duration_ms(text: str) -> int:
    """ "5s", "250ms", "2min"; ValueError for anything else."""
    number = text.rstrip("msin")
    return int(number) * UNITS[text.removeprefix(number)]


class Player:
    """A cluster that does what a line says."""

    def __init__(self) -> None:
        self._begin({})

    def do(self, line: str) -> list[str]:
        """Carry out one command; the reply."""
        words = line.split()
        if not (self._with_machines(words) or self._with_network(words) or self._with_resources(words)):
            self._as_operator(words)
        return [*self._notices(), *self._answers(), *self._changes()]

    def _begin(self, settings: dict[str, str]) -> None:
        nodes = (A, B, C)[: int(settings.get("nodes", "2"))]
        spec = groupware(nodes=nodes, switchback=Switchback(settings.get("switchback", "intelligent")))
        if "no_failover" in settings:
            spec = with_resource(spec, Tag(settings["no_failover"]), failover=False)
        quorum = Quorum(settings.get("quorum", "majority"))
        arbiter = quorum is Quorum.MAJORITY
        self.world = World(
            cluster(spec, nodes=nodes, quorum=quorum, arbiter=arbiter), Setting(may_part=not arbiter)
        )
        if "cold" not in settings:
            self.world.start()
            self.world.run(SETTLES_MS)
            assert self.world.in_service(GROUPWARE) == [A]
        self._began, self._told = self.world.now, len(self.world.notices)
        self._answered = set[RequestId]()
        self._stood = {each.name: _standing(each) for each in self.world.machines.values()}

    def _with_machines(self, words: list[str]) -> bool:
        world = self.world
        match words:
            case ["world", *settings]:
                self._begin(dict(each.split("=") for each in settings))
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

    def _with_network(self, words: list[str]) -> bool:
        network, arbiter = self.world.network, self.world.arbiter
        match words:
            case ["cut", path, sender, "->", receiver]:
                network.cut(PathId(path), NodeId(sender), NodeId(receiver))
            case ["cut", path, one, "<->", other]:
                network.cut(PathId(path), NodeId(one), NodeId(other))
                network.cut(PathId(path), NodeId(other), NodeId(one))
            case ["part", one, other]:
                network.part(NodeId(one), NodeId(other))
            case ["part", node, "from", "the", "arbiter"]:
                arbiter.unreachable.add(NodeId(node))
            case ["heal"]:
                network.heal()
                arbiter.heal()
            case _:
                return False
        return True

    def _with_resources(self, words: list[str]) -> bool:
        world = self.world
        match words:
            case ["break", node, tag]:
                world.breaks(NodeId(node), Tag(tag))
            case ["kit", node, tag, action, turn]:
                world.script.always(NodeId(node), Tag(tag), Action(action), TURNS[turn])
            case ["kits", "well"]:
                world.script.well()
            case ["reload", "without", tag]:
                spec = world.cluster.hierarchies[0]
                kept = tuple(each for each in spec.resources if each.tag != tag)
                world.reload(replace(world.cluster, hierarchies=(replace(spec, resources=kept),)))
            case _:
                return False
        return True

    def _as_operator(self, words: list[str]) -> None:
        match words:
            case ["in-service", *node, "at", asked]:
                command: Command = bring(NodeId(node[0]) if node else None)
            case ["out-of-service", "at", asked]:
                command = take_out()
            case ["recover", tag, "at", asked]:
                command = recover(Tag(tag))
            case _:
                raise ValueError(f"no such command: {' '.join(words)}")
        self.world.command(NodeId(asked), command)

    def _notices(self) -> list[str]:
        new, self._told = self.world.notices[self._told :], len(self.world.notices)
        return [
            f"  {(at - self._began) / 1_000:8.3f} {node} {each.severity.value:7} {each.kind.value}"
            f"{f' {each.tag}' if each.tag else ''}: {each.text}"
            for at, node, each in new
        ]

    def _answers(self) -> list[str]:
        new = [each for request, each in self.world.answers.items() if request not in self._answered]
        self._answered |= {each.request for each in new}
        return [f"  {'accepted' if each.accepted else 'refused'}: {each.text}" for each in new]

    def _changes(self) -> list[str]:
        """How each node stands that stands otherwise than after the last command."""
        before = self._stood
        self._stood = {each.name: _standing(each) for each in self.world.machines.values()}
        told = {node: _difference(before[node], now) for node, now in self._stood.items()}
        return [f"  {node}: {what}" for node, what in told.items() if what]


def _standing(machine: Machine) -> tuple[str, dict[Tag, str]]:
    """In a word, and each resource."""
    if machine.agent is None:
        runs = ", ".join(sorted(machine.occupied)) or "nothing"
        return f"no agent; runs {runs}" if machine.powered else "off", {}
    life = machine.agent.node.parts.machines[GROUPWARE]
    resources = {
        each.tag: f"{each.state.value}{f'({each.action.value})' if each.action else ''}"
        for each in reversed(life.reports())
    }
    return life.phase.value, resources


def _difference(before: tuple[str, dict[Tag, str]], now: tuple[str, dict[Tag, str]]) -> str:
    changed = {tag: state for tag, state in now[1].items() if before[1].get(tag) != state}
    words = [now[0]] if before[0] != now[0] else []
    if len(changed) == len(now[1]) and len(set(changed.values())) == 1:
        return " ".join([*words, "all", *set(changed.values())])
    return " ".join([*words, *(f"{tag}={state}" for tag, state in changed.items())])
