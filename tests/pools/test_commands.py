"""Tests of how operator commands change the state of a pool."""

from dataclasses import replace

import pytest

from agent.api.reports.pools import Order
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.core.text.phrases import Text, message
from agent.plan.pools.model import Mode, PoolSpec
from agent.plan.pools.state import PoolState, Roll, Step
from agent.pools.commands import apply_command, progress
from tests.support.messages import fields

ONE, TWO, THREE = NODES = tuple(NodeId(f"app-0{i}") for i in (1, 2, 3))
SPEC = PoolSpec(hierarchy=Hierarchy(name=HierarchyId("shop"), resources=(), nodes=NODES), least=1, most=2)


def run_command(
    page: PoolState, do: str, at_ms: int = 1_000, **more: object
) -> tuple[PoolState | None, Text]:
    return apply_command(SPEC, page, Order(pool="shop", do=do, **more), at_ms)


def test_stop_marks_pool_stopped_until_start() -> None:
    page, text = run_command(PoolState(runs=(ONE, TWO)), "stop")
    assert page == PoolState(stopped=True)
    assert text == message("pool-stops", pool="shop")
    assert run_command(PoolState(stopped=True), "start")[0] == PoolState()


def test_start_after_stop_all_restores_placement_in_manual_mode() -> None:
    manual = PoolState(runs=(ONE, TWO), mode=Mode.MANUAL)
    stopped, _ = run_command(manual, "stop", with_all=True)
    assert stopped is not None
    assert (stopped.stopped, stopped.runs) == (True, ())
    assert run_command(stopped, "stop", with_all=True)[0] == stopped, "asked again, it forgets nothing"
    assert run_command(stopped, "start")[0] == manual
    alone, _ = run_command(PoolState(runs=(ONE,)), "stop")
    assert alone is not None
    again, _ = run_command(alone, "stop", with_all=True)
    assert again == alone, "an operator had stopped it before"


def test_single_instance_can_be_stopped_and_started() -> None:
    page, _ = run_command(PoolState(runs=(ONE, TWO)), "stop", node=TWO)
    assert page == PoolState(runs=(ONE,), not_on=(TWO,))
    assert run_command(page, "start", node=TWO)[0] == PoolState(runs=(ONE, TWO))
    assert run_command(PoolState(runs=(ONE, TWO)), "start", node=THREE) == (
        None,
        message("pool-at-maximum", full=message("pool-full", most=2)),
    )


def test_start_at_maximum_size_only_clears_node_exclusion() -> None:
    page, text = run_command(PoolState(runs=(ONE, TWO), not_on=(THREE,)), "start", node=THREE)
    assert page == PoolState(runs=(ONE, TWO))
    assert text == message("pool-may-run", pool="shop", node=THREE, full=message("pool-full", most=2))
    assert list(fields(run_command(PoolState(not_on=(THREE,)), "start")[1], "pool-runs-but")["nodes"]) == [
        THREE
    ]


def test_lost_instance_does_not_count_toward_maximum() -> None:
    order = Order(pool="shop", do="start", node=THREE)
    page, text = apply_command(SPEC, PoolState(runs=(ONE, TWO)), order, 1_000, lost=[TWO])
    assert page == PoolState(runs=(ONE, THREE))
    assert text == message("pool-starts-instead", pool="shop", node=THREE, lost=TWO)


def test_temporary_mode_expires() -> None:
    page, _ = run_command(PoolState(), "mode", mode="manual", for_s=60.0)
    assert page is not None
    assert [page.mode_at(SPEC, at_ms) for at_ms in (60_999, 61_000)] == [Mode.MANUAL, Mode.AUTOMATIC]
    assert run_command(page, "start") == (None, message("pool-needs-node", pool="shop"))


@pytest.mark.parametrize("program", ["upgrade", "'/opt/upgrade", "''", " "])
def test_roll_rejects_invalid_program(program: str) -> None:
    page, text = run_command(PoolState(runs=(ONE,)), "roll", program=program)
    assert page is None
    assert fields(text, "roll-bad-program")


def test_only_one_rolling_change_runs_at_a_time() -> None:
    page, text = run_command(PoolState(runs=(ONE, TWO)), "roll", program="/opt/upgrade 2.1", settle_s=5.0)
    assert page is not None
    assert page.roll == Roll(number=1_000, left=NODES, program="/opt/upgrade 2.1", settle_ms=5_000)
    begun = message("roll-begun", pool="shop", turns=[ONE, TWO])
    assert text == message("roll-spares", first=begun, nodes=[THREE])
    assert run_command(PoolState(runs=(ONE, TWO)), "roll")[1] == begun
    assert run_command(page, "roll")[0] is None
    assert run_command(page, "end-roll")[0] == PoolState(runs=(ONE, TWO))
    assert run_command(PoolState(runs=(ONE,)), "end-roll") == (None, message("roll-absent", pool="shop"))
    running = replace(page, roll=replace(page.roll, now=ONE, step=Step.RUN))
    assert progress(SPEC, running, 0) == "run step on app-01; nodes remaining: 3"
    assert (
        progress(SPEC, running, 0, [ONE])
        == "waiting for unreachable worker app-01 at the run step; nodes remaining: 3"
    )
    halted = replace(page, roll=replace(page.roll, halted="it failed on app-01"))
    assert progress(SPEC, halted, 0) == "halted: it failed on app-01"
    assert run_command(halted, "roll")[0] is not None


def test_progress_says_what_the_roll_waits_for_and_when_it_halts() -> None:
    spec = replace(SPEC, roll_health_timeout_ms=300_000)
    roll = Roll(number=1, left=(ONE,), now=ONE, step=Step.START, since_ms=5_000, waited_ms=10_000)
    assert progress(spec, PoolState(roll=roll), 25_000) == (
        "waiting for the instance on app-01 to start and pass its health checks; the change halts in "
        "4 min 30 s if it does not (roll_health_timeout); nodes remaining: 1"
    )
    assert "halts in 0 s" in progress(spec, PoolState(roll=roll), 900_000)
    settling = PoolState(roll=replace(roll, step=Step.SETTLE))
    assert "to stay up for another 40 s" in progress(spec, settling, 25_000)


def test_roll_announces_unhealthy_instance_first() -> None:
    _, text = apply_command(
        SPEC, PoolState(runs=NODES), Order(pool="shop", do="roll"), 1_000, unhealthy=[THREE]
    )
    assert text == message("roll-begun", pool="shop", turns=[THREE, ONE, TWO])
