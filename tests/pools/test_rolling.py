"""A change that goes through a pool: step by step, with the workers' answers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.i18n import in_english
from agent.pools import rolling
from agent.pools.model import InstanceState, PoolSpec, Worker
from agent.pools.rolling import AWAY_FOR_MS, Halt, Look
from agent.pools.state import PoolState, Roll, Step
from agent.services.pools.commands import progress
from tests.support.messages import english, shows

SHOP = HierarchyId("shop")
ONE, TWO, THREE = NODES = tuple(NodeId(f"app-0{i}") for i in (1, 2, 3))
SPEC = PoolSpec(hierarchy=Hierarchy(name=SHOP, resources=(), nodes=NODES), least=2, most=3)


def noted(after: PoolState | Halt) -> PoolState:
    """As the coordinator writes it down."""
    return after.noted(in_english(after.why)) if isinstance(after, Halt) else after


def go_on(spec: PoolSpec, page: PoolState, look: Look) -> PoolState:
    return noted(rolling.go_on(spec, page, look))


def ran(page: PoolState, node: NodeId, trouble: str, at_ms: int) -> PoolState:
    return noted(rolling.ran(page, node, trouble, at_ms))


class Shop:
    """Workers that do what the plan says; on those that are `broken` a new instance fails."""

    def __init__(self, roll: Roll, *runs: NodeId, broken: tuple[NodeId, ...] = ()) -> None:
        self.page, self.at_ms, self.broken = PoolState(runs=runs, roll=roll), 0, broken
        self.least_up, self.stopped, self.programs = len(runs), list[NodeId](), list[NodeId]()
        self.workers = {node: self._worker(node) for node in NODES}

    def _worker(self, node: NodeId) -> Worker:
        state = InstanceState.FAILED if node in self.broken and node in self.stopped else InstanceState.UP
        return Worker(node=node, instances={SHOP: state if node in self.page.runs else InstanceState.DOWN})

    def step(self, roll: Roll) -> None:
        free = [node for node in NODES if node not in (*self.page.runs, roll.now)]
        self.page = go_on(SPEC, self.page, Look(at_ms=self.at_ms, workers=self.workers, free=free))
        if self.page.roll is not None and self.page.roll.step is Step.RUN and self.page.roll.now is not None:
            self.programs.append(self.page.roll.now)
            self.page = ran(self.page, self.page.roll.now, "", self.at_ms)
        self.stopped += [node for node in NODES if node not in (*self.page.runs, *self.stopped)]
        self.workers = {node: self._worker(node) for node in NODES}
        self.least_up = min(self.least_up, len(self.page.runs))
        self.at_ms += 10_000

    def finish(self) -> Roll | None:
        """None if it came to its end; else where it halted."""
        for _ in range(100):
            if self.page.roll is None or self.page.roll.halted:
                return self.page.roll
            self.step(self.page.roll)
        raise AssertionError(self.page)


def test_each_instance_has_its_turn_and_as_many_as_must_are_up_all_the_time() -> None:
    shop = Shop(Roll(number=1, left=(ONE, TWO), program="upgrade"), ONE, TWO)
    assert shop.finish() is None
    assert (set(shop.page.runs), shop.programs) == ({ONE, TWO}, [ONE, TWO])
    assert shop.least_up == SPEC.least


def test_a_program_runs_at_last_on_nodes_without_an_instance_and_starts_none_there() -> None:
    shop = Shop(Roll(number=1, left=NODES, program="upgrade"), ONE, TWO)
    assert shop.finish() is None
    assert (set(shop.page.runs), shop.programs) == ({ONE, TWO}, [ONE, TWO, THREE])
    assert shop.least_up == SPEC.least

    shop = Shop(Roll(number=1, left=NODES, program="upgrade"), ONE, TWO, broken=NODES)
    roll = shop.finish()
    assert roll is not None
    assert (roll.halted, shop.programs) == (english("halt-failed", node=ONE), [ONE]), (
        "the others can take its place"
    )


def test_a_spare_node_that_is_off_is_named_once_all_others_have_changed() -> None:
    page = PoolState(runs=(ONE,), not_on=(TWO,), roll=Roll(number=1, left=(TWO, THREE), program="upgrade"))
    off, idle = Worker(node=TWO, heard=False), Worker(node=THREE, instances={SHOP: InstanceState.DOWN})
    workers = {TWO: off, THREE: idle}
    for _ in range(2):
        page = go_on(SPEC, page, Look(at_ms=0, workers=workers, free=()))
        assert page.roll is not None
        assert page.roll.now == THREE
    page = ran(page, THREE, "", 0)
    told = ["", f"{TWO} isn't heard, and the program has yet to run there"]
    assert [halted(page, off, idle, at_ms=AWAY_FOR_MS + each) for each in (0, 1)] == told
    back = {**workers, TWO: replace(off, heard=True)}
    for _ in range(2):
        page = go_on(SPEC, page, Look(at_ms=0, workers=back, free=()))
    page = go_on(SPEC, ran(page, TWO, "", 0), Look(at_ms=0, workers=back, free=()))
    assert page == PoolState(runs=(ONE,), not_on=(TWO,)), "where an operator stopped it, too"


def test_a_version_that_is_broken_stops_at_the_first_node() -> None:
    shop = Shop(Roll(number=1, left=NODES), *NODES, broken=NODES)
    roll = shop.finish()
    assert roll is not None
    assert roll.halted == english("halt-failed", node=ONE)
    assert shop.stopped == [ONE]


def test_an_instance_that_fails_its_balancers_check_has_its_turn_first() -> None:
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE, TWO)))
    up, ill = ({SHOP: state} for state in (InstanceState.UP, InstanceState.STARTING))

    def after(page: PoolState, first: Worker, *down: NodeId, heard: bool = True) -> tuple[NodeId, ...]:
        workers = {ONE: first, TWO: Worker(node=TWO, instances=ill, heard=heard)}
        return go_on(SPEC, page, Look(at_ms=0, workers=workers, free=(), down=down)).runs

    well = Worker(node=ONE, instances=up)
    assert after(page, well, TWO) == (ONE,)
    assert after(page, Worker(node=ONE, instances=ill), ONE, TWO) == (TWO,), "though none is up"
    assert after(page, well) == (ONE, TWO), "one that only starts is waited for"
    assert after(page, well, TWO, heard=False) == (ONE, TWO)
    changed = replace(page, roll=Roll(number=1, left=(ONE,)))
    assert after(changed, well, TWO) == (ONE, TWO), "the change may have broken it"
    assert progress(changed, unready=[TWO]) == f"waits until {TWO} can take clients, 1 left"


def test_a_program_that_fails_halts_it_and_one_whose_turn_it_isnt_changes_nothing() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE, TWO), now=ONE, step=Step.RUN))
    after = ran(page, ONE, "exit 1", 0)
    assert after.runs == page.runs
    assert after.roll is not None
    assert after.roll.halted == english("halt-program", node=ONE, why="exit 1")
    assert ran(page, TWO, "", 0) == page


def test_where_no_node_is_free_it_says_how_to_free_one() -> None:
    look = Look(
        at_ms=0, workers={n: Worker(node=n, instances={SHOP: InstanceState.UP}) for n in NODES}, free=()
    )
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE, TWO)))
    cures = {(): english("add-a-node"), (THREE,): english("free-a-node", pool="shop", node=THREE)}
    for not_on, cure in cures.items():
        roll = go_on(SPEC, replace(page, not_on=not_on), look).roll
        assert roll is not None
        assert cure in roll.halted


@pytest.mark.parametrize("step", [Step.START, Step.SETTLE])
def test_a_node_that_was_replaced_amid_its_turn_holds_up_no_other(step: Step) -> None:
    roll = Roll(number=1, left=(ONE, TWO), now=ONE, step=step)
    workers = {node: Worker(node=node, instances={SHOP: InstanceState.UP}) for node in (TWO, THREE)}
    workers[ONE] = Worker(node=ONE, instances={SHOP: InstanceState.DOWN})
    after = go_on(SPEC, PoolState(runs=(TWO, THREE), roll=roll), Look(at_ms=0, workers=workers, free=()))
    assert after.roll == Roll(number=1, left=(TWO,), step=step)


def test_without_a_free_node_it_says_what_is_missing() -> None:
    up = {node: Worker(node=node, instances={SHOP: InstanceState.UP}) for node in (ONE, TWO)}
    page = PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE,)))
    after = go_on(SPEC, page, Look(at_ms=0, workers=up, free=()))
    assert after.runs == page.runs
    assert after.roll is not None
    assert shows(after.roll.halted, "halt-no-room")


def halted(page: PoolState, *workers: Worker, at_ms: int = 0) -> str:
    """Why a change stops there; "" where it goes on."""
    roll = go_on(SPEC, page, Look(at_ms=at_ms, workers={each.node: each for each in workers}, free=())).roll
    assert roll is not None
    return roll.halted


def test_a_worker_that_is_lost_amid_its_turn_halts_it_after_a_while() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE,), now=ONE))
    assert halted(page, Worker(node=ONE, heard=False, silent_ms=AWAY_FOR_MS)) == ""
    assert halted(page, Worker(node=ONE, heard=False, silent_ms=AWAY_FOR_MS + 1)) == english(
        "node-lost", node=ONE
    )
    unknown = Worker(node=ONE, heard=False)  # to whoever has planned since it was lost
    assert [halted(page, unknown, at_ms=AWAY_FOR_MS + each) for each in (0, 1)] == [
        "",
        english("node-lost", node=ONE),
    ]


def test_no_program_runs_beneath_an_instance_that_cant_be_stopped() -> None:
    page = PoolState(runs=(TWO, THREE), roll=Roll(number=1, left=(ONE,), program="upgrade", now=ONE))
    stuck = Worker(node=ONE, instances={SHOP: InstanceState.FAILED})
    assert halted(page, stuck) == english("halt-stuck", node=ONE)


def test_what_would_make_it_wait_for_ever_halts_it() -> None:
    ill = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    well = Worker(node=ONE, instances={SHOP: InstanceState.UP})
    assert halted(PoolState(runs=(ONE, TWO), roll=Roll(number=1, left=(ONE,))), ill, well) == english(
        "halt-has-failed", node=TWO
    )
    stopped = PoolState(
        runs=(TWO,), not_on=(ONE,), roll=Roll(number=1, left=(ONE,), now=ONE, step=Step.START)
    )
    assert halted(stopped, well) == english("halt-stopped", node=ONE)


def test_an_instance_that_is_repaired_while_it_settles_has_to_settle_anew() -> None:
    roll = Roll(number=1, left=(ONE,), now=ONE, step=Step.SETTLE, settle_ms=10)
    repaired = {ONE: Worker(node=ONE, instances={SHOP: InstanceState.STARTING})}
    after = go_on(SPEC, PoolState(runs=(ONE,), roll=roll), Look(at_ms=11, workers=repaired, free=())).roll
    assert after is not None
    assert after.step is Step.START


def test_a_node_that_may_run_it_no_more_is_forgotten_whatever_it_was_about_to_do() -> None:
    page = PoolState(
        runs=(ONE, TWO),
        leaving=ONE,
        not_on=(ONE, THREE),
        failed_on=((ONE, 9), (TWO, 4), (THREE, 9)),
        roll=Roll(number=1, left=(ONE, TWO), now=ONE),
    )
    assert page.within((TWO, THREE), 5) == PoolState(
        runs=(TWO,), not_on=(THREE,), failed_on=((THREE, 9),), roll=Roll(number=1, left=(TWO,))
    )
