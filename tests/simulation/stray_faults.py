"""Simulations in which an operator starts resources on standbys, behind the cluster's back.

The network and the kits stay healthy, because the guarantees cover only live standbys that can probe.

Invariants:
- (s1) No node restores or recovers a resource while a known stray of it runs elsewhere. The cluster must
  know of a stray once maintenance has ended, or a probe interval has passed. A takeover from an
  owner that was lost outside maintenance is exempt.
- (s2) Such a stray has an alarm, and the alarm is cleared once the stray is gone.
- (s3) After maintenance, no stray remains of a resource that was stopped on the owner.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from agent.core.effects import Effect, Kind, Severity, StartAction
from agent.core.enums import Action
from agent.core.events import Event
from agent.core.ids import NodeId, Tag
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from tests.simulated.kits import START_ACTIONS
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Checker, raise_violation
from tests.simulated.script import ScriptedResult
from tests.simulated.violation import ViolationError
from tests.simulated.world import ALL_CHECKERS, World
from tests.simulation import options
from tests.simulation.run import RECOVERY_TIMEOUT, is_healthy

SLOW_ACTIONS = (Action.CHECK, Action.REMOVE)


class StrayChecker(Checker):
    """A checker for invariant (s1)."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.is_enforced = (
            False  # Whether the cluster must know of all strays, and is not replacing an owner.
        )

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Check that the step starts no resource while a stray of it runs on another host."""
        for effect in effects if self.is_enforced else ():
            if isinstance(effect, StartAction) and effect.action in START_ACTIONS:
                for other in self._world.machines.values():
                    if other is not machine and effect.tag in other.strays:
                        where = f"{sorted(other.strays)} run on {other.name}"
                        raise_violation(machine, self._world.now, f"(s1) {effect} while {where}")


class StrayScenario:
    """A seed's cluster, reduced to one hierarchy, and the operator's episodes in it."""

    def __init__(self, seed: int) -> None:
        generated, self._random = options.generate(seed, scale=1), Random(seed)
        spec, grant_ms = generated.cluster.hierarchies[0], generated.grant_ms
        resources = tuple(
            replace(resource, check_interval_ms=grant_ms, probe_interval_ms=2 * grant_ms)
            for resource in spec.resources
        )
        self._spec = spec = replace(spec, resources=resources, confirm=None)
        cluster = replace(generated.cluster, hierarchies=(spec,))
        self.world = World(cluster, replace(generated.setting, clusters={}), checkers=ALL_CHECKERS)
        self._checker = StrayChecker(self.world)
        self.world.checkers.append(self._checker)
        self._probe_ms = 2 * spec.resources[0].probe_interval_ms
        for node in spec.nodes:  # Slow standbys give the owner the chance to start too early.
            slow = ScriptedResult(takes_ms=self._random.randrange(1, self.world.grant_ms // 2))
            for resource in spec.resources:
                self.world.script.always(node, resource.tag, self._random.choice(SLOW_ACTIONS), slow)
        if generated.mirrored:
            self.world.replicate()
        self.world.start()
        self._settle()

    def move_by_hand_in_maintenance(self) -> None:
        """Start resources on a standby in maintenance, usually stop them on the owner, and then end it."""
        world, (owner, standby) = self.world, self._choose_nodes()
        stops = self._random.random() < 0.25
        self._maintain(standby, world.now + 10 * self._probe_ms, stops=stops)
        world.run(2 * world.grant_ms)
        tags = self._start_strays(standby)
        is_moved = self._random.random() < 0.8
        world.stop_by_hand(owner, *(tags if is_moved else ()))
        world.run(self._random.choice((0, world.grant_ms, self._probe_ms)))
        self._checker.is_enforced = True
        self._maintain(self._random.choice(world.cluster.nodes), 0)
        world.run(self._probe_ms)
        self._settle()
        if not is_moved:  # The cluster only reports a resource that runs on both nodes.
            world.stop_by_hand(standby, *world.machines[standby].strays)
        if self._hosts_with_strays():
            raise ViolationError(f"(s3) strays still run on {self._hosts_with_strays()} after maintenance")

    def start_by_hand_then_fail(self) -> None:
        """Let the cluster find a stray, and then give it a reason to start resources, or stop the stray."""
        world, (owner, standby) = self.world, self._choose_nodes()
        tags = self._start_strays(standby)
        world.run(self._probe_ms)
        self._check_alarms()
        self._checker.is_enforced = True
        match self._random.randrange(5):
            case 0:
                world.stop_by_hand(standby, *tags)
            case 1:
                world.break_resource(owner, tags[0], killed=True)
            case 2:
                world.command(owner, BringInService(hierarchy=self._spec.name, node=self._choose_nodes()[1]))
            case 3:
                world.command(owner, TakeOutOfService(hierarchy=self._spec.name))
                world.run(2 * world.grant_ms)
                world.command(owner, BringInService(hierarchy=self._spec.name, node=owner))
            case _:
                self._checker.is_enforced = False
                world.power_off(owner)
                if not world.run_until(lambda: bool(world.in_service(self._spec.name)), 20 * world.grant_ms):
                    raise ViolationError(f"(s1) a stray on {standby} blocks the takeover from {owner}")
                world.run(2 * world.grant_ms)  # Fencing that is still in progress would power it off again.
                world.boot(owner)
        world.run(self._probe_ms)
        self._settle()
        world.stop_by_hand(standby, *world.machines[standby].strays)

    def _start_strays(self, node: NodeId) -> list[Tag]:
        tags = [resource.tag for resource in self._spec.resources]
        chosen = self._random.sample(tags, self._random.randint(1, len(tags)))
        self._checker.is_enforced = False
        self.world.start_by_hand(node, *chosen)
        return chosen

    def _choose_nodes(self) -> tuple[NodeId, NodeId]:
        """Return the owner and a random standby."""
        (owner,) = self.world.in_service(self._spec.name)
        return owner, self._random.choice([node for node in self._spec.nodes if node != owner])

    def _maintain(self, node: NodeId, until_ms: int, *, stops: bool = False) -> None:
        record = Maintenance(hierarchy=self._spec.name, until_ms=until_ms, stops=stops)
        self.world.command(node, Maintain(word=record))

    def _hosts_with_strays(self) -> list[NodeId]:
        return [name for name, machine in self.world.machines.items() if machine.strays]

    def _settle(self) -> None:
        """Wait until the hierarchy has been healthy for a probe interval, and check the alarms."""
        world = self.world
        for _ in range(2):
            world.run(self._probe_ms)
            if not world.run_until(
                lambda: is_healthy(world, self._spec.name), RECOVERY_TIMEOUT * world.grant_ms
            ):
                raise ViolationError(f"(s3) {self._spec.name} is not in service on exactly one node")
        self._check_alarms()

    def _check_alarms(self) -> None:
        latest = {
            (node, notice.tag): notice.severity
            for _, node, notice in self.world.raw_notices
            if notice.kind is Kind.STRAY_RESOURCE
        }
        alarms = {key for key, severity in latest.items() if severity is Severity.ALARM}
        strays = {(name, tag) for name, machine in self.world.machines.items() for tag in machine.strays}
        if alarms != strays:
            raise ViolationError(f"(s2) there are alarms for {alarms}, but the strays are {strays}")

    def run(self, episodes: int) -> None:
        """Run random episodes, and then the final checks."""
        choices: list[Callable[[], None]] = [self.move_by_hand_in_maintenance, self.start_by_hand_then_fail]
        for _ in range(episodes):
            self._random.choice(choices)()
            self._settle()
        self.world.verify()
