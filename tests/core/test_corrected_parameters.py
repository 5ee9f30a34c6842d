"""Tests that corrected kit parameters apply immediately, and that results from the old ones are discarded."""

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Outcome
from agent.core.ids import NodeId
from tests.core.queries import notices_of_kind, start_times
from tests.core.reference import (
    CYDE,
    FS,
    GROUPWARE,
    A,
    B,
    bring_in_service,
    cluster,
    recover,
    running,
    take_out_of_service,
)
from tests.simulated.script import FAILS, ScriptedResult

pytestmark = pytest.mark.slow


def test_failed_check_with_old_parameters_triggers_no_recovery() -> None:
    world = running()
    world.script.once(A, CYDE, Action.CHECK, ScriptedResult(Outcome.FAILED, takes_ms=3_000))
    seen = len(start_times(world, Action.CHECK, tag=CYDE))
    assert world.run_until(lambda: len(start_times(world, Action.CHECK, tag=CYDE)) > seen, within_ms=15_000)
    world.reload(cluster(), altered=(CYDE,))
    world.run(1_000)
    assert len(start_times(world, Action.CHECK, tag=CYDE)) == seen + 2, "it is asked anew, and at once"
    world.run(30_000)
    assert not start_times(world, Action.RECOVER)
    assert not notices_of_kind(world, Kind.RESOURCE_FAILED)


def test_failed_resource_is_rechecked_before_recovery_after_correction() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.CHECK, FAILS)
    assert world.run_until(lambda: notices_of_kind(world, Kind.NOWHERE_TO_GO), within_ms=120_000)
    repairs = len(start_times(world, Action.RECOVER))
    world.script.clear()
    world.reload(cluster(), altered=(CYDE,))
    world.run(1_000)
    assert notices_of_kind(world, Kind.RESOURCE_RECOVERED)[-1].tag == CYDE
    world.run(60_000)
    assert len(start_times(world, Action.RECOVER)) == repairs


def test_correcting_dependency_retries_failed_dependent_immediately() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RESTORE, FAILS)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    assert world.run_until(lambda: notices_of_kind(world, Kind.NOWHERE_TO_GO), within_ms=60_000)
    world.script.clear()
    world.reload(cluster(), altered=(FS,))
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [A]


def test_dependent_is_restored_after_corrected_dependency_is_recovered() -> None:
    """The case is a filesystem that was mounted read-only by mistake, with a database that cannot start on
    it.
    """
    world = running()
    world.power_off(B)
    world.command(A, take_out_of_service())
    world.run(1_000)
    world.script.always(A, CYDE, Action.RESTORE, FAILS)
    world.command(A, bring_in_service(A))
    assert world.run_until(lambda: notices_of_kind(world, Kind.NOWHERE_TO_GO), within_ms=60_000)
    world.break_resource(A, FS)
    tries = len(start_times(world, Action.RESTORE, tag=CYDE))
    world.reload(cluster(), altered=(FS,))
    world.script.clear()
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [A]
    (again,) = start_times(world, Action.RESTORE, tag=CYDE)[tries:]
    assert again > start_times(world, Action.RECOVER, tag=FS)[-1]


@pytest.mark.parametrize("asked", [A, B])
def test_recover_command_resets_local_recovery_count(asked: NodeId) -> None:
    world = running()
    for _ in range(6):
        if len(start_times(world, Action.RECOVER)) == 3:
            world.command(asked, recover())
        world.break_resource(A, CYDE)
        world.run(15_000)
    assert len(start_times(world, Action.RECOVER)) == 6
    assert world.in_service(GROUPWARE) == [A]
