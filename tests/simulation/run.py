"""One seed from its beginning to its end: any fault, healing, service within a bound, and one more loss.

A seed that fails is shrunk (faults are left out while it still fails) and can be written to a file,
which `replay` runs again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from agent.core.effects import Kind
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Recover, VoteRecord
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.protocol_version import FIRST
from tests.simulated.order import Order
from tests.simulated.ownership import Ownership
from tests.simulated.rule import Rule
from tests.simulated.violation import Violation
from tests.simulated.world import World
from tests.simulation import faults as drawn
from tests.simulation import options as options_of
from tests.simulation.dice import Dice
from tests.simulation.faults import Fault, Faults
from tests.simulation.options import Options

QUICK = (Ownership, Order)  # what every seed can pay for
HEALED_WITHIN = 150  # times G: failures time out, machines boot, campaigns are tried again
AFTERMATH = 3  # times G: a watchdog that wasn't fed in time may bite yet
STAYS_FOR = 5  # times G


@dataclass
class Figures:
    """What runs were worth."""

    worlds: int = 0
    simulated_ms: int = 0
    grants: int = 0  # of the same time, in units of G
    faults: int = 0
    counts: Counter[str] = field(default_factory=Counter)

    def add(self, world: World) -> None:
        """One more world."""
        self.worlds += 1
        self.simulated_ms += world.now
        self.grants += world.now // world.grant_ms
        self.faults += sum(n for what, n in world.counts.items() if what.startswith("fault "))
        self.counts += Counter(world.counts, steps=world.steps, heartbeats=world.network.heartbeats)

    def take_in(self, others: Figures) -> None:
        """More of the same."""
        for name, value in vars(others).items():
            setattr(self, name, getattr(self, name) + value)


def begun(options: Options, rules: Sequence[Callable[[World], Rule]] = QUICK) -> World:
    """Agents start in the first moments."""
    world = World(
        options.cluster, options.setting, Dice(options.seed, options.grant_ms, options.speak), rules
    )
    for name in world.machines:
        world.at(world.random.randrange(world.grant_ms), world.start, name)
    if options.mirrored:
        world.replicate()
    return world


def live(options: Options, faults: list[Fault], rules: Sequence[Callable[[World], Rule]] = QUICK) -> World:
    """Raises Violation."""
    with options_of.scaled(options.scale):
        world = begun(options, rules)
        return lived(world, Faults(world), options, faults)


def lived(world: World, what: Faults, options: Options, faults: list[Fault]) -> World:
    """From its first moments to its end; raises Violation."""
    what.schedule(faults)
    last = faults[-1].at if faults else 0
    try:
        world.run(last + 3 * options.grant_ms)
        world.run(max(0, world.all_go_on_at() - world.now))
        what.heal()
        world.run(AFTERMATH * options.grant_ms)
        if not world.run_until(lambda: _have_one_file(world), HEALED_WITHIN * options.grant_ms):
            raise Violation(f"(5) nodes have different configurations: {seen(world)}")
        names = [each.name for each in world.cluster.hierarchies]
        settled = dict[HierarchyId, int]()
        for name in names:
            _becomes_well(world, name)
            settled[name] = len(world.told)
        world.run(STAYS_FOR * options.grant_ms)
        for name in names:
            if not well(world, name) and not _was_moved(world, name, settled[name]):
                raise Violation(f"(5) {name} was well, but not for long: {seen(world)}")
            _becomes_well(world, name)
        _bears_a_loss(world)
        world.verify()
    except (Violation, AssertionError) as broken:
        broken.add_note(story(world))
        raise
    return world


def _have_one_file(world: World) -> bool:
    living = (machine for machine in world.machines.values() if not machine.scrapped)
    return all(machine.cluster is world.cluster for machine in living)


def _becomes_well(world: World, name: HierarchyId) -> None:
    bound_ms = HEALED_WITHIN * world.grant_ms
    wait = partial(world.run_until, lambda: well(world, name) and not _withheld(world, name), bound_ms)
    if not wait() and not (_recover_unremoved(world, name) and wait()):
        how = f"votes are withheld, {_withheld(world, name)}" if well(world, name) else seen(world)
        raise Violation(f"(5) {name} isn't well {bound_ms} ms after everything was: {how}")


def _recover_unremoved(world: World, name: HierarchyId) -> bool:
    """Type `kage recover` on a node that isn't reset for a resource, as its alarm asks. Is there one?"""
    for key, machine in world.machines.items():
        if machine.agent is None or (left := machine.agent.node.state.hierarchies[name].unremoved) is None:
            continue
        if left.stays:
            world.counts["recoveries by an operator"] += 1
            world.command(key, Recover(hierarchy=name, tag=left.tag))
            return True
    return False


def _withheld(world: World, name: HierarchyId) -> dict[NodeId, VoteRecord]:
    """Votes that aren't the owner's, or aren't free where there is none. It may run without them, as yet."""
    nodes = [world.node(node) for node, machine in world.machines.items() if not machine.scrapped]
    if world.cluster.quorum is not Quorum.MAJORITY:
        return {}
    owner = nodes[0].parts.authority.register(name).owner
    voters = [(node.state, node.state.quorum.seats[name].voter) for node in nodes]
    return {
        state.me: voter.vote
        for state, voter in voters
        if (voter.vote.candidate != owner if owner is not None else voter.bound_until > state.stepped_at)
    }


def _bears_a_loss(world: World) -> None:
    """Nothing that happened has left it weaker than a new cluster: any one machine may die.

    An agent of the first release may have found a record of the arbiter's that it can't read; it says so.
    """
    cluster = world.cluster
    if cluster.voters < 3 or cluster.quorum is not Quorum.MAJORITY:
        return
    if any(world.node(node).state.speaks == FIRST for node in cluster.nodes):
        return
    if not world.run_until(lambda: not _arbiter_is_held(world), HEALED_WITHIN * world.grant_ms):
        raise Violation(f"(5) the arbiter's vote stays held: {world.arbiter.stores}")
    dead = world.random.choice(cluster.nodes)
    lasting = [spec.name for spec in cluster.hierarchies if _outlasts(world, spec, dead)]
    boots = {node: world.machines[node].boots for node in cluster.nodes if node != dead}
    told = len(world.told)
    world.power_off(dead)
    world.machines[dead].scrapped = True
    world.run(AFTERMATH * world.grant_ms)
    wait = partial(
        world.run_until, lambda: all(map(world.in_service, lasting)), HEALED_WITHIN * world.grant_ms
    )
    if not wait() and not any(_recover_unremoved(world, name) and wait() for name in lasting):
        raise Violation(f"(5) something runs nowhere after {dead} alone has died: {seen(world)}")
    deposed = {node for _, node, each in world.told[told:] if each.kind is Kind.OWNERSHIP_LOST}
    for node, count in boots.items():
        if node in deposed or not world.machines[node].powered or world.machines[node].boots != count:
            raise Violation(f"(5) {node} lost a term or was reset after {dead} alone had died")


def _arbiter_is_held(world: World) -> bool:
    """Does an owner still wait for its vote?

    One has had it that was alone, or that was removed since; or the records of two arbiters differ.
    """
    nodes = world.cluster.nodes
    seats = (seat for node in nodes for seat in world.node(node).state.quorum.seats.values())
    records = (seat.arbiter.record for seat in seats if seat.claim is not None)
    return world.cluster.arbiter and any(
        record is not None and (record.long or not record.is_whole or record.candidate not in (None, *nodes))
        for record in records
    )


def _outlasts(world: World, spec: Hierarchy, dead: NodeId) -> bool:
    """Does it run elsewhere, or may another node take it over unasked?"""
    may_move = len(spec.nodes) > 1 and (spec.confirm is None or spec.confirm.default)
    return any(may_move or node != dead for node in world.in_service(spec.name))


def _was_moved(world: World, name: HierarchyId, since: int) -> bool:
    """In good order: a node whose failures timed out only now takes back what it has priority for."""
    return any(each.kind is Kind.MOVE_BEGUN and each.hierarchy == name for _, _, each in world.told[since:])


def well(world: World, name: HierarchyId) -> bool:
    """In service on its owner and nowhere else; or held, and nowhere.

    Not while a fence is on its way, or will be: a machine that came back meanwhile is struck all the same.
    """
    if world.struck_by >= world.now:
        return False
    agents = [each.agent for each in world.machines.values() if not each.scrapped]
    registers = [each.node.parts.authority.register(name) for each in agents if each is not None]
    if len(registers) < len(agents) or any(each != registers[0] for each in registers):
        return False
    running = world.occupied(name)
    if registers[0].held:
        return not running and not any(_will_start(agent.node, name) for agent in agents if agent is not None)
    if registers[0].suspects:
        return False
    return running == world.in_service(name) == world.holders(name) == [registers[0].owner]


def _will_start(node: Node, name: HierarchyId) -> bool:
    """Does an operator's word wait to be carried out there, say for a disk?"""
    until = node.parts.machines[name].life.candidacy.wanted_until
    return until is not None and node.state.stepped_at < until


def seen(world: World) -> str:
    """How each node stands."""
    return "; ".join(
        f"{name} {[*machine.agent.node.state.ownership.registers.values()] if machine.agent else 'no agent'}"
        for name, machine in world.machines.items()
    )


def story(world: World, last: int = 60) -> str:
    """The last that was told."""
    return "\n".join(
        f"{at:>10} {node} {each.kind.value} {each.tag or each.hierarchy or each.peer or ''} {each.text}"
        for at, node, each in world.notices[-last:]
    )


def fails(options: Options, faults: list[Fault]) -> AssertionError | None:
    """How it fails, if it does."""
    try:
        live(options, faults)
    except AssertionError as broken:
        return broken
    return None


def shrunk(options: Options, faults: list[Fault], most_tries: int = 300) -> list[Fault]:
    """Leave out what isn't needed for it to fail: halves first, then single faults."""
    size, tries = max(1, len(faults) // 2), 0
    while size:
        start, smaller = 0, False
        while start < len(faults) and tries < most_tries:
            tries += 1
            fewer = faults[:start] + faults[start + size :]
            if fails(options, fewer) is not None:
                faults, smaller = fewer, True
            else:
                start += size
        size = size if smaller and tries < most_tries else size // 2
    return faults


def written(options: Options, faults: list[Fault], scale: int, directory: Path) -> Path:
    """The scenario file of a failure."""
    path = directory / f"seed-{options.seed}.txt"
    lines = [f"seed {options.seed} scale {scale}", *map(str, faults)]
    path.write_text("\n".join(lines) + "\n")
    return path


def replay(path: Path) -> World:
    """Live a scenario file; raises Violation."""
    first, *lines = path.read_text().splitlines()
    _, seed, _, scale = first.split()
    return live(options_of.draw(int(seed), scale=int(scale)), [drawn.parse(line) for line in lines])
