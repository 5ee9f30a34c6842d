"""Random clusters whose hierarchies wait for and avoid each other, and the checks of these relations.

Invariants:
- (w1) A hierarchy starts only if, as far as its owner can know, the hierarchies that it waits for run.
- (w2) A host that shuts down stops a healthy hierarchy after its local dependents, unless the wait times out.
- (w3) Without other faults, a first start or a failover chooses a node with the fewest hierarchies to avoid.

The usual liveness checks show that the relations keep nothing down whose prerequisites are in service.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from agent.core.effects import Effect
from agent.core.enums import Fencing, PeerStanding, Phase, Switchback
from agent.core.events import Event
from agent.core.ids import HierarchyId
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Checker, raise_violation
from tests.simulated.violation import ViolationError
from tests.simulated.world import World
from tests.simulation import faults, options, run
from tests.simulation.options import Options


class RelationChecker(Checker):
    """A checker of the order in which each node starts and stops related hierarchies."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._phases = dict[tuple[int, HierarchyId], Phase]()  # By agent incarnation and hierarchy.

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Check each hierarchy that has begun to start or stop in this step."""
        for name, hierarchy in agent.node.context.machines.items():
            before, phase = self._phases.get((agent.incarnation, name)), hierarchy.phase
            self._phases[agent.incarnation, name] = phase
            if before is Phase.STOPPED and phase is Phase.STARTING:
                self._check_start(machine, agent, hierarchy)
            elif before is Phase.RUNNING and phase is Phase.STOPPING and agent.node.state.departing:
                self._check_stop(machine, agent, hierarchy)

    def _check_start(self, machine: Machine, agent: Agent, hierarchy: HierarchyMachine) -> None:
        context = agent.node.context
        for awaited in hierarchy.spec.waits_for:
            self._world.counts["starts in order"] += 1
            register = context.authority.register(awaited)
            if register.owner is None:
                runs = False
            elif register.owner == machine.name:
                local = context.machines[awaited]
                runs = local.state.goal is Goal.UP and (local.state.arrived or local.all_active)
            else:
                report = context.peer_report(register.owner, awaited)
                is_known = register.unattended or context.peer_status(register.owner) is PeerStanding.ALIVE
                runs = is_known and report is not None and report.phase is Phase.RUNNING
            if not runs:
                raise_violation(
                    machine, self._world.now, f"(w1) {hierarchy.spec.name} starts before {awaited}"
                )

    def _check_stop(self, machine: Machine, agent: Agent, hierarchy: HierarchyMachine) -> None:
        leaving, name = hierarchy.state.leaving, hierarchy.spec.name
        if leaving is None or any(record.failed_why for _, record in hierarchy.resources()):
            return
        waited_ms = 0 if leaving.since is None else agent.node.state.stepped_at - leaving.since
        for dependent in agent.node.context.machines.values():
            is_owned = agent.node.context.authority.register(dependent.spec.name).owner == machine.name
            if name not in dependent.spec.waits_for or not is_owned:
                continue
            timeout_ms = min(dependent.spec.resources[0].limits.remove_ms, 150_000)
            if dependent.phase in (Phase.RUNNING, Phase.STOPPING) and waited_ms < timeout_ms:
                raise_violation(machine, self._world.now, f"(w2) {name} stops before {dependent.spec.name}")


CHECKERS = (*run.FAST_CHECKERS, RelationChecker)


def generate(seed: int, scale: int) -> Options:
    """Generate the options of a seed, with three hierarchies and random relations between them."""
    drawn, random = options.generate(seed, scale=scale), Random(seed + 5_000_000_029)
    cluster = drawn.cluster
    specs = [
        options.random_hierarchy(f"h{index}", cluster.nodes, cluster.witnesses, drawn.grant_ms, random)
        for index in range(3)
    ]
    specs = [
        replace(
            spec,
            waits_for=tuple(other.name for other in specs[:index] if random.random() < 0.6),
            avoid=tuple(other.name for other in specs[:index] if random.random() < 0.5),
        )
        for index, spec in enumerate(specs)
    ]
    random.shuffle(specs)  # The order in the file must not matter.
    return replace(
        drawn,
        cluster=replace(cluster, hierarchies=tuple(specs)),
        setting=replace(drawn.setting, clusters={}),
        mirrored=False,
        protocol_versions=drawn.protocol_versions[-1:],  # Older agents cannot read the keys.
        always_passing=frozenset(),
    )


def run_seed(seed: int, scale: int) -> World:
    """Check the placements of a seed's cluster, and then run it through random faults and host shutdowns."""
    drawn = generate(seed, scale)
    check_placements(drawn)
    schedule = [
        replace(fault, kind="shut_down") if fault.kind in {"stop", "sleep"} else fault
        for fault in faults.generate(drawn)
    ]
    return run.simulate(drawn, schedule, CHECKERS)


def find_violation(seed: int, scale: int) -> AssertionError | None:
    """Run a seed, and return the violation that it raises, or None."""
    try:
        run_seed(seed, scale)
    except AssertionError as error:
        return error
    return None


def check_placements(drawn: Options) -> None:
    """Start the cluster without faults, fail one host, and check where each hierarchy is placed."""
    specs = tuple(
        replace(spec, switchback=Switchback.INTELLIGENT, confirm=None) for spec in drawn.cluster.hierarchies
    )
    cluster = replace(drawn.cluster, hierarchies=specs, fencing=Fencing.NONE)
    with options.scaled(drawn.scale):
        world = World(cluster, drawn.setting, checkers=CHECKERS)
        world.start()
        _check_placed(world, [spec.name for spec in specs])
        world.run(run.STABLE_TIME * world.grant_ms)
        (lost,) = world.in_service(specs[0].name)
        moving = [spec.name for spec in specs if world.in_service(spec.name) == [lost]]
        world.power_off(lost)
        _check_placed(world, moving)


def _check_placed(world: World, names: list[HierarchyId]) -> None:
    if not world.run_until(lambda: all(map(world.in_service, names)), run.RECOVERY_TIMEOUT * world.grant_ms):
        raise ViolationError(f"(5) {names} are not all in service: {run.describe_registers(world)}")
    for spec in map(world.cluster.hierarchy, names):
        occupied = [node for other in spec.avoid for node in world.in_service(other)]
        fewest = min(occupied.count(node) for node in spec.nodes if world.machines[node].powered)
        (node,) = world.in_service(spec.name)
        if occupied.count(node) > fewest:
            raise ViolationError(f"(w3) {spec.name} was placed on {node}, beside one of {spec.avoid}")
