"""Tests that maintenance lasts as long as requested, whatever the nodes' wall clocks say."""

from dataclasses import replace

import pytest

from agent.core.events import ClockRead, Event
from agent.core.ids import NodeId
from agent.core.messages import Maintain, Maintenance
from agent.core.policy.planned import maintenance, maintenance_timers
from tests.core.reference import A, B, cluster
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import World

HOUR_MS, DURATION_MS, EPOCH_MS = 3_600_000, 60_000, 1_800_000_000_000
SKEWS = pytest.mark.parametrize("skew_ms", [-HOUR_MS, HOUR_MS], ids=["slow", "fast"])


class SkewedWorld(World):
    """A cluster with a wall clock on each host, in which maintenance is started on db-01."""

    def __init__(self, skews: dict[NodeId, int]) -> None:
        super().__init__(cluster())
        self.skews, self.ends_at = skews, 0
        self.start()
        self.run(5_000)

    def wall_ms(self, node: NodeId) -> int:
        return EPOCH_MS + self.now + self.skews.get(node, 0)

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        if isinstance(event, ClockRead):
            event = replace(event, unix_ms=self.wall_ms(machine.name))
        super().step(machine, agent, event)

    def step_clock(self, node: NodeId, skew_ms: int) -> None:
        self.skews[node], machine = skew_ms, self.machines[node]
        assert machine.agent is not None
        self.step(machine, machine.agent, ClockRead(machine.clock(self.now), 0))

    def maintain(self) -> None:
        now_ms, self.ends_at = self.wall_ms(A), self.now + DURATION_MS
        record = Maintenance(node=A, since_ms=now_ms, until_ms=now_ms + DURATION_MS)
        self.command(A, Maintain(word=record))
        self.run(5_000)

    def reboot(self, *nodes: NodeId) -> None:
        for node in nodes:
            self.power_off(node)
        self.run(10_000)
        for node in nodes:
            self.boot(node)
        self.run(5_000)

    def check_ends_on_time(self, *nodes: NodeId) -> None:
        self.run(self.ends_at - self.now - 1_000)
        assert all(maintenance.node_record(self.node(node).state, A) for node in nodes)
        self.run(2_000)
        assert not any(maintenance.node_record(self.node(node).state, A) for node in nodes)


@SKEWS
def test_stepped_clocks_change_neither_duration_nor_shown_time_left(skew_ms: int) -> None:
    world = SkewedWorld({})
    world.maintain()
    world.step_clock(A, skew_ms)
    world.step_clock(B, 2 * skew_ms)
    for node in (A, B):
        state = world.node(node).state
        left_ms = maintenance_timers.until_ms(state, state.maintenance[0]) - world.wall_ms(node)
        assert left_ms == pytest.approx(world.ends_at - world.now, abs=100)
    world.check_ends_on_time(A, B)


@SKEWS
def test_skewed_survivor_ends_maintenance_on_time(skew_ms: int) -> None:
    world = SkewedWorld({B: skew_ms})
    world.maintain()
    world.power_off(A)
    world.check_ends_on_time(B)


@SKEWS
def test_timer_survives_restart_of_all_agents(skew_ms: int) -> None:
    world = SkewedWorld({})
    world.maintain()
    world.crash(A)
    world.crash(B)
    world.skews = {A: skew_ms, B: skew_ms}
    world.run(10_000)
    world.start()
    world.check_ends_on_time(A, B)


@SKEWS
def test_timer_survives_rolling_reboot_into_wrong_clocks(skew_ms: int) -> None:
    world = SkewedWorld({})
    world.maintain()
    world.skews = {A: skew_ms, B: skew_ms}
    world.reboot(A)
    world.reboot(B)
    world.check_ends_on_time(A, B)


@SKEWS
def test_downtime_of_all_hosts_counts_despite_skew(skew_ms: int) -> None:
    world = SkewedWorld({B: skew_ms})
    world.maintain()
    world.reboot(A, B)
    world.check_ends_on_time(A, B)


def test_one_host_that_boots_with_fast_clock_does_not_end_maintenance() -> None:
    world = SkewedWorld({})
    world.maintain()
    world.skews[A] = HOUR_MS
    world.reboot(A, B)
    world.check_ends_on_time(A, B)


def test_slow_clocks_after_reboot_extend_maintenance_by_at_most_its_duration() -> None:
    world = SkewedWorld({})
    world.maintain()
    world.skews = {A: -HOUR_MS, B: -HOUR_MS}
    world.reboot(A, B)
    world.run(DURATION_MS)
    assert maintenance.node_record(world.node(A).state, A) is None


@SKEWS
def test_node_that_joins_later_learns_remaining_time(skew_ms: int) -> None:
    world = SkewedWorld({B: skew_ms})
    world.power_off(B)
    world.maintain()
    world.run(20_000)
    world.boot(B)
    world.run(2_000)
    world.power_off(A)
    world.check_ends_on_time(B)
