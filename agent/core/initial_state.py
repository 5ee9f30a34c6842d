"""What a node knows when its agent starts: what was on disk, as far as a reboot has left it true."""

from __future__ import annotations

from dataclasses import replace

from agent.core.authority import membership
from agent.core.authority.election import begin_seat
from agent.core.authority.registers import after_reboot
from agent.core.authority.state import Learning, QuorumLife
from agent.core.authority.voter import binds_ms
from agent.core.effects import Durable
from agent.core.ids import HierarchyId, Instant, NodeId, later
from agent.core.liveness import first_look
from agent.core.messages import Register, VoteRecord
from agent.core.model import Cluster, Hierarchy
from agent.core.protocol_version import NEWEST
from agent.core.state import (
    Activity,
    Former,
    Goal,
    HierarchyLife,
    NodeState,
    OwnershipLife,
    Past,
    PeerLife,
    RemedyLife,
    ResourceLife,
)

UNKNOWN_MACHINE = "unknown"  # where a machine has no id of its own


def new_state(
    me: NodeId,
    cluster: Cluster,
    durable: Durable,
    at: Instant,
    *,
    same_boot: bool,
    speaks: int = NEWEST,
    machine: str = "",
) -> NodeState:
    """What a starting agent knows. After a reboot nothing runs here and no failure is held against it."""
    registers, gone = _registers(me, cluster, durable, same_boot=same_boot)
    machine = _as_voter(machine, cluster.replaced.count(me))
    learning = _learning(durable, machine, cluster, at)
    peers = _peers(me, cluster, durable, at)
    votes = {name: VoteRecord(hierarchy=name) for name in (*registers, *gone)}
    votes |= {each.hierarchy: each for each in durable.votes if learning is None}
    former = {name: Former(register, votes[name]) for name, register in gone.items()}
    seats = {
        name: begin_seat(cluster, me, register, vote=votes[name], at=at, peers=peers.values())
        for name, register in registers.items()
    }
    lives = {spec.name: new_life(spec, me, at) for spec in cluster.hierarchies}
    for name, life in lives.items():
        register = registers[name]
        life.past = Past(untried=register.term == 0)
        if same_boot and (register.owner == me or name in durable.unfinished):
            _adopt(me, life, register, durable)
        life.past.unknown = learning is not None
    return NodeState(
        me=me,
        speaks=speaks,
        machine=machine,
        quorum=QuorumLife(
            seats, learning=learning, voter_list=membership.begun(durable.voter_list, cluster.voters_mark)
        ),
        cluster=cluster,
        stepped_at=at,
        peers=peers,
        hierarchies=lives,
        ownership=OwnershipLife(registers=registers, former=former),
        maintenance=list(durable.maintenance),
        failures=[each for each in durable.failures if same_boot],
        remedies=_remedies(cluster, durable, at, same_boot=same_boot),
    )


def _registers(
    me: NodeId, cluster: Cluster, durable: Durable, *, same_boot: bool
) -> tuple[dict[HierarchyId, Register], dict[HierarchyId, Register]]:
    """Of the configured hierarchies, and of those that left the configuration."""
    kept = {each.hierarchy: each for each in durable.registers}
    if not same_boot:
        kept = {name: after_reboot(register, me) for name, register in kept.items()}
    registers = {spec.name: kept.pop(spec.name, first_register(spec)) for spec in cluster.hierarchies}
    if not same_boot:
        waiting = [spec.name for spec in cluster.hierarchies if spec.on_demand]
        registers |= {name: replace(registers[name], owner=None, held=True) for name in waiting}
    return registers, kept


def _peers(me: NodeId, cluster: Cluster, durable: Durable, at: Instant) -> dict[NodeId, PeerLife]:
    """With what each last said of itself to an earlier agent here."""
    peers = first_look(cluster, me, at)
    for spoken in durable.spoken:
        if spoken.peer in peers:
            peer = peers[spoken.peer]
            peer.vocabulary, peer.runs_ms = spoken.vocabulary, spoken.runs_ms
            peer.runs_until = later(at, binds_ms(peer.runs_ms))
    return peers


def _adopt(me: NodeId, life: HierarchyLife, register: Register, durable: Durable) -> None:
    """An earlier agent may have left it running in this boot."""
    for tag, each in life.resources.items():
        each.started, each.added, each.stopped = None, tag in durable.added, tag in durable.stopped
    life.past = Past(
        untried=all(each.added for each in life.resources.values()),
        in_part=True,
        was_up=register.owner == me or register.hierarchy not in durable.came_up,
    )


def _remedies(cluster: Cluster, durable: Durable, at: Instant, *, same_boot: bool) -> list[RemedyLife]:
    """Which resources this node was reset for."""
    remembered = {spec.name: 2 * spec.failure_timeout_ms for spec in cluster.hierarchies}
    return [
        RemedyLife(replace(each, done=True), later(at, remembered[each.hierarchy]), told=same_boot)
        for each in durable.remedies
        if each.hierarchy in remembered and (each.done or not same_boot)
    ]


def _as_voter(machine: str, replaced: int) -> str:
    """A machine that was replaced and takes its own place is another voter: its successor may have voted."""
    return f"{machine}/{replaced}" if replaced and machine else machine


def _is_another(stored: str, voter: str) -> bool:
    """Are they certainly two voters? That a node was replaced is known also where machines have no id."""
    (was, _, was_replaced), (now, _, replaced) = stored.partition("/"), voter.partition("/")
    differs = was != now and UNKNOWN_MACHINE not in {was, now}
    return bool(stored and voter) and (differs or was_replaced != replaced)


def _learning(durable: Durable, machine: str, cluster: Cluster, at: Instant) -> Learning | None:
    """Is what this node knows of its votes gone, or another machine's?"""
    copied = _is_another(durable.machine, machine)
    empty = bool(machine) and not durable.registers
    if not (durable.learning or copied or empty):
        return None
    return Learning(
        bound_until=later(at, binds_ms(cluster.runs_ms)), tell_at=later(at, cluster.startup_grace_ms)
    )


def first_register(spec: Hierarchy) -> Register:
    """Of a hierarchy that nobody has owned yet."""
    return Register(hierarchy=spec.name, held=spec.on_demand)


def new_life(spec: Hierarchy, me: NodeId, at: Instant) -> HierarchyLife:
    """A hierarchy of which nothing is known yet; on a node that can't run it, one that is down."""
    if me in spec.nodes:
        unknown = {each.tag: ResourceLife() for each in spec.resources}
        return HierarchyLife(resources=unknown, goal_since=at, begun=at)
    down = {each.tag: ResourceLife(activity=Activity.INACTIVE, probed=True) for each in spec.resources}
    return HierarchyLife(resources=down, goal=Goal.DOWN, goal_since=at, arrived=True, begun=at)
