"""Tests of the state machine for rolling updates of a pool, driven by simulated worker reports."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.i18n import in_english
from agent.plan.pools import rolling
from agent.plan.pools.model import InstanceState, PoolSpec, Worker
from agent.plan.pools.rolling import UNREACHABLE_TIMEOUT_MS, Halt, PoolObservation
from agent.plan.pools.state import PoolState, Roll, Step
from agent.pools.commands import progress
from tests.support.messages import english, shows

SHOP = HierarchyId("shop")
ONE, TWO, THREE = NODES = tuple(NodeId(f"app-0{i}") for i in (1, 2, 3))
SPEC = PoolSpec(hierarchy=Hierarchy(name=SHOP, resources=(), nodes=NODES), least=2, most=3)


def stored_state(after: PoolState | Halt) -> PoolState:
    """Return the pool state that the coordinator would store, with the reason recorded if the update
    halted.
    """
    return after.halted_state(in_english(after.reason)) if isinstance(after, Halt) else after


def advance_update(spec: PoolSpec, pool_state: PoolState, observation: PoolObservation) -> PoolState:
    return stored_state(rolling.advance(spec, pool_state, observation))


def program_exited(pool_state: PoolState, node: NodeId, error: str, at_ms: int) -> PoolState:
    return stored_state(rolling.handle_program_exit(pool_state, node, error, at_ms))


class SimulatedPool:
    """A simulated pool whose workers follow a rolling update. On the `broken` nodes, a restarted instance
    fails.
    """

    def __init__(self, roll: Roll, *runs: NodeId, broken: tuple[NodeId, ...] = ()) -> None:
        self.pool_state, self.at_ms, self.broken = PoolState(runs=runs, roll=roll), 0, broken
        self.min_running, self.stopped, self.programs = len(runs), list[NodeId](), list[NodeId]()
        self.workers = {node: self._worker(node) for node in NODES}

    def _worker(self, node: NodeId) -> Worker:
        state = InstanceState.FAILED if node in self.broken and node in self.stopped else InstanceState.UP
        return Worker(
            node=node, instances={SHOP: state if node in self.pool_state.runs else InstanceState.DOWN}
        )

    def step(self, roll: Roll) -> None:
        free = [node for node in NODES if node not in (*self.pool_state.runs, roll.now)]
        self.pool_state = advance_update(
            SPEC, self.pool_state, PoolObservation(at_ms=self.at_ms, workers=self.workers, free=free)
        )
        if (
            self.pool_state.roll is not None
            and self.pool_state.roll.step is Step.RUN
            and self.pool_state.roll.now is not None
        ):
            self.programs.append(self.pool_state.roll.now)
            self.pool_state = program_exited(self.pool_state, self.pool_state.roll.now, "", self.at_ms)
        self.stopped += [node for node in NODES if node not in (*self.pool_state.runs, *self.stopped)]
        self.workers = {node: self._worker(node) for node in NODES}
        self.min_running = min(self.min_running, len(self.pool_state.runs))
        self.at_ms += 10_000

    def finish(self) -> Roll | None:
        """Run the update. Return None if it completes, and otherwise its state when it halted."""
        for _ in range(100):
            if self.pool_state.roll is None or self.pool_state.roll.halted:
                return self.pool_state.roll
            self.step(self.pool_state.roll)
        raise AssertionError(self.pool_state)


def test_update_visits_each_instance_and_keeps_minimum_running() -> None:
    shop = SimulatedPool(Roll(number=1, left=(ONE, TWO), program="upgrade"), ONE, TWO)
    assert shop.finish() is None
    assert (set(shop.pool_state.runs), shop.programs) == ({ONE, TWO}, [ONE, TWO])
    assert shop.min_running == SPEC.least


def test_program_runs_last_on_spare_nodes_without_starting_instances() -> None:
    shop = SimulatedPool(Roll(number=1, left=NODES, program="upgrade"), ONE, TWO)
    assert shop.finish() is None
    assert (set(shop.pool_state.runs), shop.programs) == ({ONE, TWO}, [ONE, TWO, THREE])
    assert shop.min_running == SPEC.least

    shop = SimulatedPool(Roll(number=1, left=NODES, program="upgrade"), ONE, TWO, broken=NODES)
    roll = shop.finish()
    assert roll is not None
    assert (roll.halted, shop.programs) == (english("halt-failed", node=ONE), [ONE]), (
        "the others can take its place"
    )


def test_offline_spare_node_halts_update_only_after_all_others() -> None:
    page = PoolState(runs=(ONE,), not_on=(TWO,), roll=Roll(number=1, left=(TWO, THREE), program="upgrade"))
    off, idle = Worker(node=TWO, heard=False), Worker(node=THREE, instances={SHOP: InstanceState.DOWN})
    workers = {TWO: off, THREE: idle}
    for _ in range(2):
        page = advance_update(SPEC, page, PoolObservation(at_ms=0, workers=workers, free=()))
        assert page.roll is not None
        assert page.roll.now == THREE
    page = program_exited(page, THREE, "", 0)
    told = ["", f"{TWO} is unreachable, and the update program has not run on it yet"]
    assert [halt_reason(page, off, idle, at_ms=UNREACHABLE_TIMEOUT_MS + each) for each in (0, 1)] == told
    back = {**workers, TWO: replace(off, heard=True)}
    for _ in range(2):
        page = advance_update(SPEC, page, PoolObservation(at_ms=0, workers=back, free=()))
    page = advance_update(
        SPEC, program_exited(page, TWO, "", 0), PoolObservation(at_ms=0, workers=back, free=())
    )
    assert page == PoolState(runs=(ONE,), not_on=(TWO,)), "where an operator stopped it, too"


def test_broken_version_halts_update_at_first_node() -> None:
    shop = SimulatedPool(Roll(number=1, left=NODES), *NODES, broken=NODES)
    roll = shop.finish()
    assert roll is not None
    assert roll.halted == english("halt-failed", node=ONE)
    assert shop.stopped == [ONE]


def test_instance_failing_balancer_check_is_updated_first() -> None:
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE, TWO)))
    up, ill = ({SHOP: state} for state in (InstanceState.UP, InstanceState.STARTING))

    def after(page: PoolState, first: Worker, *down: NodeId, heard: bool = True) -> tuple[NodeId, ...]:
        workers = {ONE: first, TWO: Worker(node=TWO, instances=ill, heard=heard)}
        return advance_update(SPEC, page, PoolObservation(at_ms=0, workers=workers, free=(), down=down)).runs

    well = Worker(node=ONE, instances=up)
    assert after(page, well, TWO) == (ONE,)
    assert after(page, Worker(node=ONE, instances=ill), ONE, TWO) == (TWO,), "though none is up"
    assert after(page, well) == (ONE, TWO), "one that only starts is waited for"
    assert after(page, well, TWO, heard=False) == (ONE, TWO)
    changed = replace(page, roll=Roll(number=1, left=(ONE,)))
    assert after(changed, well, TWO) == (ONE, TWO), "the change may have broken it"
    assert (
        progress(SPEC, changed, 0, unready=[TWO])
        == f"waiting until {TWO} can serve clients; nodes remaining: 1"
    )


def test_program_failure_halts_update_and_result_from_other_node_is_ignored() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE, TWO), now=ONE, step=Step.RUN))
    after = program_exited(page, ONE, "exit 1", 0)
    assert after.runs == page.runs
    assert after.roll is not None
    assert after.roll.halted == english("halt-program", node=ONE, why="exit 1")
    assert program_exited(page, TWO, "", 0) == page


def test_halt_without_free_node_suggests_adding_or_freeing_one() -> None:
    look = PoolObservation(
        at_ms=0, workers={n: Worker(node=n, instances={SHOP: InstanceState.UP}) for n in NODES}, free=()
    )
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE, TWO)))
    cures = {(): english("add-a-node"), (THREE,): english("free-a-node", pool="shop", node=THREE)}
    for not_on, cure in cures.items():
        roll = advance_update(SPEC, replace(page, not_on=not_on), look).roll
        assert roll is not None
        assert cure in roll.halted


@pytest.mark.parametrize("step", [Step.START, Step.SETTLE])
def test_update_continues_if_current_instance_was_moved_elsewhere(step: Step) -> None:
    roll = Roll(number=1, left=(ONE, TWO), now=ONE, step=step)
    workers = {node: Worker(node=node, instances={SHOP: InstanceState.UP}) for node in (TWO, THREE)}
    workers[ONE] = Worker(node=ONE, instances={SHOP: InstanceState.DOWN})
    after = advance_update(
        SPEC, PoolState(runs=(TWO, THREE), roll=roll), PoolObservation(at_ms=0, workers=workers, free=())
    )
    assert after.roll == Roll(number=1, left=(TWO,), step=step)


def test_update_halts_without_stopping_instance_if_no_node_is_free() -> None:
    up = {node: Worker(node=node, instances={SHOP: InstanceState.UP}) for node in (ONE, TWO)}
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE,)))
    after = advance_update(SPEC, page, PoolObservation(at_ms=0, workers=up, free=()))
    assert after.runs == page.runs
    assert after.roll is not None
    assert shows(after.roll.halted, "halt-no-room")


def halt_reason(pool_state: PoolState, *workers: Worker, at_ms: int = 0) -> str:
    """Advance the update once, and return the reason why it halts, or "" if it continues."""
    roll = advance_update(
        SPEC, pool_state, PoolObservation(at_ms=at_ms, workers={each.node: each for each in workers}, free=())
    ).roll
    assert roll is not None
    return roll.halted


def test_lost_current_worker_halts_update_after_timeout() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE,), now=ONE))
    assert halt_reason(page, Worker(node=ONE, heard=False, silent_ms=UNREACHABLE_TIMEOUT_MS)) == ""
    assert halt_reason(page, Worker(node=ONE, heard=False, silent_ms=UNREACHABLE_TIMEOUT_MS + 1)) == english(
        "node-lost", node=ONE
    )
    # This coordinator took over after the worker was lost, so it does not know for how long.
    unknown = Worker(node=ONE, heard=False)
    assert [halt_reason(page, unknown, at_ms=UNREACHABLE_TIMEOUT_MS + each) for each in (0, 1)] == [
        "",
        english("node-lost", node=ONE),
    ]


def test_update_halts_before_program_if_instance_cannot_stop() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE,), program="upgrade", now=ONE))
    stuck = Worker(node=ONE, instances={SHOP: InstanceState.FAILED})
    assert halt_reason(page, stuck) == english("halt-stuck", node=ONE)


def test_failed_or_manually_stopped_instance_halts_update() -> None:
    ill = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    well = Worker(node=ONE, instances={SHOP: InstanceState.UP})
    assert halt_reason(PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE,))), ill, well) == english(
        "halt-has-failed", node=TWO
    )
    stopped = PoolState(
        runs=(TWO,), not_on=(ONE,), roll=Roll(number=1, left=(ONE,), now=ONE, step=Step.START)
    )
    assert halt_reason(stopped, well) == english("halt-stopped", node=ONE)


def test_recovery_during_settling_restarts_settle_time() -> None:
    roll = Roll(number=1, left=(ONE,), now=ONE, step=Step.SETTLE, settle_ms=10)
    repaired = {ONE: Worker(node=ONE, instances={SHOP: InstanceState.STARTING})}
    after = advance_update(
        SPEC, PoolState(runs=(ONE,), roll=roll), PoolObservation(at_ms=11, workers=repaired, free=())
    ).roll
    assert after is not None
    assert after.step is Step.START


def test_pruning_drops_removed_nodes_and_expired_failures() -> None:
    page = PoolState(
        runs=(ONE, TWO),
        leaving=ONE,
        not_on=(ONE, THREE),
        failed_on=((ONE, 9), (TWO, 4), (THREE, 9)),
        roll=Roll(number=1, left=(ONE, TWO), now=ONE),
    )
    assert page.pruned((TWO, THREE), 5) == PoolState(
        runs=(TWO,), not_on=(THREE,), failed_on=((THREE, 9),), roll=Roll(number=1, left=(TWO,))
    )


def halted_after_ms(pool_state: PoolState, node: NodeId, states: Sequence[InstanceState]) -> int | None:
    """Report `states` in a cycle for the instance on `node`, and return when the update halts, if it does."""
    spec = replace(SPEC, roll_health_timeout_ms=20_000)
    for at_ms, state in zip(range(1_000, 100_000, 1_000), cycle(states)):
        workers = {
            other: Worker(node=other, instances={SHOP: state if other == node else InstanceState.UP})
            for other in NODES
        }
        pool_state = advance_update(spec, pool_state, PoolObservation(at_ms=at_ms, workers=workers, free=()))
        if pool_state.roll is not None and pool_state.roll.halted:
            assert pool_state.roll.halted == english("halt-unhealthy", node=node, seconds=20)
            return at_ms
    return None


def test_update_halts_when_instance_misses_health_timeout() -> None:
    starting, up = InstanceState.STARTING, InstanceState.UP
    updated = PoolState(runs=NODES, roll=Roll(number=1, left=(ONE,), now=ONE, step=Step.START))
    assert halted_after_ms(updated, ONE, [starting]) == 21_000
    assert halted_after_ms(updated, ONE, [starting] * 19 + [up] * 99) is None
    assert halted_after_ms(updated, ONE, [starting, starting, up]) == 32_000, "flapping extends nothing"


def test_update_halts_when_extra_instance_never_serves_clients() -> None:
    waiting = PoolState(runs=NODES, roll=Roll(number=1, left=(ONE, TWO), extra=THREE))
    assert halted_after_ms(waiting, THREE, [InstanceState.STARTING]) == 22_000


@pytest.mark.parametrize(("least", "runs"), [(2, (TWO, THREE, ONE)), (1, (TWO, THREE))])
def test_draining_instance_is_kept_if_a_failure_takes_pool_below_minimum(
    least: int, runs: tuple[NodeId, ...]
) -> None:
    states = {ONE: InstanceState.STARTING, TWO: InstanceState.FAILED, THREE: InstanceState.UP}
    workers = {node: Worker(node=node, instances={SHOP: state}) for node, state in states.items()}
    draining = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=NODES, now=ONE))
    after = advance_update(
        replace(SPEC, least=least), draining, PoolObservation(at_ms=1, workers=workers, free=())
    )
    assert (after.runs, after.is_rolling) == (runs, ONE not in runs)
