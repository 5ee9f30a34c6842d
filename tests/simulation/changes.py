"""Configurations that change while a cluster lives, as `kage config apply` changes them.

Each node takes a new one by itself, once what has to be out of service for it is; one that was away, when it
is back. What agent/config/diff.py refuses is refused: what is in service anywhere keeps its name.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from agent.core.enums import RUNS, PeerStanding
from agent.core.events import ConfigLoaded, Retiring
from agent.core.ids import FOREVER, HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService, TakeOutOfService
from agent.core.model import Cluster, Hierarchy
from agent.core.node import Node
from agent.core.resources.manual_stop import START, STOP
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import World

HEEDS = 0.1  # how often, when a node refuses, somebody does what it says: four times within G it is tried
STOPS_WITHIN = 12  # times G: what has to be out of service; else the node goes on as before


@dataclass(frozen=True)
class Version:
    """One configuration for all nodes."""

    cluster: Cluster
    changed: tuple[Tag, ...] = ()  # resources that are others than before, by the same tag


class Changes:
    """In one world."""

    def __init__(self, world: World) -> None:
        self._world, self._grant_ms = world, world.grant_ms
        self._versions = [Version(world.cluster)]
        self._taken = dict.fromkeys(world.machines, 0)  # the number of each node's version
        self._asked = dict[NodeId, tuple[Agent, int]]()  # to stop what the next one changes, and when
        self._alone_until = dict[Tag, int]()  # resources that somebody stopped alone, in the world's time

    @property
    def begun(self) -> bool:
        """Was anything changed?"""
        return len(self._versions) > 1

    def begin(self, node: NodeId, dice: int) -> None:
        """An operator wants a change; for another name he stops the hierarchy first."""
        world = self._world
        spec = world.cluster.hierarchies[dice % len(world.cluster.hierarchies)]
        others, top = spec.resources[:-1], spec.resources[-1]
        match dice // 2 % 6:
            case 0:
                self._apply(node, spec, replace(spec, nodes=(*spec.nodes[1:], spec.nodes[0])))
            case 1 if others:
                self._apply(node, spec, replace(spec, resources=others))
            case 2 if not top.replicated:
                other = replace(top, max_recoveries=top.max_recoveries + 1)
                self._apply(node, spec, replace(spec, resources=(*others, other)), (top.tag,))
            case 3 if not world.mirrors:
                world.command(node, TakeOutOfService(hierarchy=spec.name))
                world.at(world.now + 2 * self._grant_ms, self._rename, node, spec.name)
            case 4 if others:
                world.command(node, _alone(spec, top.tag, STOP))
                self._stop_alone(top.tag, until=world.now + dice % 20 * self._grant_ms)
            case _:
                tag = Tag(f"{spec.name}-{len(self._versions)}")
                more = replace(top, tag=tag, depends_on=(top.tag,), replicated=False)
                self._apply(node, spec, replace(spec, resources=(*spec.resources, more)))

    def _stop_alone(self, tag: Tag, until: int) -> None:
        """It was asked for just now; it may be done later, even after it isn't wanted any more."""
        if not self._alone_until:
            self._world.at(self._world.now, self._start_again)
        self._alone_until[tag] = until

    def _start_again(self) -> None:
        """What was stopped alone for long enough."""
        world = self._world
        for spec in world.cluster.hierarchies:
            over = [
                each.tag for each in spec.resources if self._alone_until.get(each.tag, FOREVER) <= world.now
            ]
            for tag in over:
                if any(_is_stopped(each, spec.name, tag) for each in world.machines.values()):
                    for node in spec.nodes:
                        world.command(node, _alone(spec, tag, START))
        world.at(world.now + 2 * self._grant_ms, self._start_again)

    def _rename(self, node: NodeId, old: HierarchyId) -> None:
        """It is asked for by whatever name it has then."""
        world = self._world
        spec = next((each for each in world.cluster.hierarchies if each.name == old), None)
        if spec is not None:
            new = HierarchyId(f"{old.partition('-')[0]}-{len(self._versions)}")
            name = new if self._apply(node, spec, replace(spec, name=new)) else old
            world.at(world.now + 4 * self._grant_ms, world.command, node, BringInService(hierarchy=name))

    def _apply(self, node: NodeId, old: Hierarchy, new: Hierarchy, changed: tuple[Tag, ...] = ()) -> bool:
        """From this node, if it has a majority and nobody who is heard refuses."""
        world, machine, newest = self._world, self._world.machines[node], len(self._versions) - 1
        agent = self._awake(machine)
        if agent is None or self._taken[node] != newest:
            return False
        parts, hierarchies = agent.node.parts, world.cluster.hierarchies
        after = replace(
            world.cluster, hierarchies=tuple(new if each is old else each for each in hierarchies)
        )
        heard = [peer for peer in parts.state.peers if parts.standing_of(peer) is PeerStanding.ALIVE]
        living = [self._awake(world.machines[peer]) for peer in heard]
        if not parts.has_majority(machine.clock(world.now)):
            return False
        if None in living or any(
            _in_the_way(each.node, after) for each in (agent, *living) if each is not None
        ):
            return False
        self._versions.append(Version(after, changed))
        world.cluster = after
        world.counts["configurations"] += 1
        for name in world.machines if newest == 0 else ():
            self._follow(name)
        return True

    def _follow(self, name: NodeId) -> None:
        """Take the next version as soon as that can be."""
        world, machine = self._world, self._world.machines[name]
        world.at(world.now + max(1, self._grant_ms // 4), self._follow, name)
        agent, number = self._awake(machine), self._taken[name] + 1
        if agent is None or number == len(self._versions):
            return
        version = self._versions[number]
        going = (*sorted(_tags(machine.cluster) - _tags(version.cluster)), *version.changed)
        if in_the_way := _in_the_way(agent.node, version.cluster):
            if world.random.random() < HEEDS:
                world.command(name, TakeOutOfService(hierarchy=in_the_way[0]))
            return
        if self._is_elsewhere(machine, agent, going):
            return
        if any(map(agent.node.parts.resource_is_active, going)):
            self._stop(machine, agent, going)
            return
        self._taken[name], machine.cluster = number, version.cluster
        event = ConfigLoaded(machine.clock(world.now), version.cluster, version.changed)
        world.step(machine, agent, event)

    def _is_elsewhere(self, machine: Machine, agent: Agent, going: tuple[Tag, ...]) -> bool:
        """Does another node run some of it by the configuration before this one?"""
        if any(map(agent.node.parts.resource_is_active, going)):
            return False
        return any(
            each.runs(frozenset(going)) and self._taken[each.name] <= self._taken[machine.name]
            for each in self._world.machines.values()
            if each is not machine
        )

    def _stop(self, machine: Machine, agent: Agent, going: tuple[Tag, ...]) -> None:
        """Take out just these; what doesn't go in time comes back, and is tried again later."""
        world, at = self._world, machine.clock(self._world.now)
        asked, since = self._asked.get(machine.name, (None, 0))
        if asked is not agent or world.now - since > 2 * STOPS_WITHIN * self._grant_ms:
            self._asked[machine.name] = agent, world.now
            world.step(machine, agent, Retiring(at, going))
        elif world.now - since > STOPS_WITHIN * self._grant_ms:
            world.step(machine, agent, Retiring(at, ()))

    def _awake(self, machine: Machine) -> Agent | None:
        agent = machine.agent
        return agent if agent is not None and self._world.wakes(machine, agent) <= self._world.now else None


def _alone(spec: Hierarchy, tag: Tag, verb: str) -> AskKit:
    return AskKit(hierarchy=spec.name, tag=tag, node=None, verb=verb)


def _is_stopped(machine: Machine, name: HierarchyId, tag: Tag) -> bool:
    """As its disk has it, or its agent."""
    lives = machine.agent.node.state.hierarchies if machine.agent is not None else {}
    life = lives[name].resources.get(tag) if name in lives else None
    return tag in machine.disk.stopped or (life is not None and life.stopped)


def _tags(cluster: Cluster) -> set[Tag]:
    return {each.tag for spec in cluster.hierarchies for each in spec.resources}


def _in_the_way(node: Node, after: Cluster) -> list[HierarchyId]:
    """What is in service, as far as this node knows, and would lose its name."""
    names, parts = {spec.name for spec in after.hierarchies}, node.parts
    return [
        spec.name
        for spec in node.state.cluster.hierarchies
        if spec.name not in names
        and (
            _is_owned(node, spec.name)
            or not parts.machines[spec.name].is_down
            or any(_runs(node, peer, spec.name) for peer in parts.state.peers)
        )
    ]


def _is_owned(node: Node, name: HierarchyId) -> bool:
    """An owner that isn't heard may run it; one that is, and doesn't know it, has it under another name."""
    owner = node.parts.authority.register(name).owner
    peer = node.state.peers.get(owner) if owner is not None else None
    if peer is None or peer.standing is not PeerStanding.ALIVE or peer.report is None:
        return owner is not None
    return any(each.register.hierarchy == name for each in peer.report.hierarchies)


def _runs(node: Node, peer: NodeId, name: HierarchyId) -> bool:
    report = node.parts.reported(peer, name)
    return report is not None and any(each.state in RUNS for each in report.resources)
