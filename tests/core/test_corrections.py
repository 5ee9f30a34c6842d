"""Tests that corrected kit parameters apply immediately, and that results from the old ones are discarded."""

from __future__ import annotations

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Outcome
from agent.core.ids import NodeId
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, bring, cluster, recover, running, take_out
from tests.core.seen import of_kind, starts
from tests.simulated.script import FAILS, Turn


def test_failed_check_with_old_parameters_triggers_no_recovery() -> None:
    world = running()
    world.script.once(A, CYDE, Action.CHECK, Turn(Outcome.FAILED, takes_ms=3_000))
    seen = len(starts(world, Action.CHECK, tag=CYDE))
    assert world.run_until(lambda: len(starts(world, Action.CHECK, tag=CYDE)) > seen, within_ms=15_000)
    world.reload(cluster(), altered=(CYDE,))
    world.run(1_000)
    assert len(starts(world, Action.CHECK, tag=CYDE)) == seen + 2, "it is asked anew, and at once"
    world.run(30_000)
    assert not starts(world, Action.RECOVER)
    assert not of_kind(world, Kind.RESOURCE_FAILED)


def test_failed_resource_is_rechecked_before_recovery_after_correction() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.CHECK, FAILS)
    assert world.run_until(lambda: of_kind(world, Kind.NOWHERE_TO_GO), within_ms=120_000)
    repairs = len(starts(world, Action.RECOVER))
    world.script.well()
    world.reload(cluster(), altered=(CYDE,))
    world.run(1_000)
    assert of_kind(world, Kind.RESOURCE_RECOVERED)[-1].tag == CYDE
    world.run(60_000)
    assert len(starts(world, Action.RECOVER)) == repairs


def test_correcting_dependency_retries_failed_dependent_immediately() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RESTORE, FAILS)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    assert world.run_until(lambda: of_kind(world, Kind.NOWHERE_TO_GO), within_ms=60_000)
    world.script.well()
    world.reload(cluster(), altered=(FS,))
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [A]


def test_dependent_is_restored_after_corrected_dependency_is_recovered() -> None:
    """The case is a filesystem that was mounted read-only by mistake, with a database that cannot start on
    it.
    """
    world = running()
    world.power_off(B)
    world.command(A, take_out())
    world.run(1_000)
    world.script.always(A, CYDE, Action.RESTORE, FAILS)
    world.command(A, bring(A))
    assert world.run_until(lambda: of_kind(world, Kind.NOWHERE_TO_GO), within_ms=60_000)
    world.breaks(A, FS)
    tries = len(starts(world, Action.RESTORE, tag=CYDE))
    world.reload(cluster(), altered=(FS,))
    world.script.well()
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [A]
    (again,) = starts(world, Action.RESTORE, tag=CYDE)[tries:]
    assert again > starts(world, Action.RECOVER, tag=FS)[-1]


@pytest.mark.parametrize("asked", [A, B])
def test_recover_command_resets_local_recovery_count(asked: NodeId) -> None:
    world = running()
    for _ in range(6):
        if len(starts(world, Action.RECOVER)) == 3:
            world.command(asked, recover())
        world.breaks(A, CYDE)
        world.run(15_000)
    assert len(starts(world, Action.RECOVER)) == 6
    assert world.in_service(GROUPWARE) == [A]
