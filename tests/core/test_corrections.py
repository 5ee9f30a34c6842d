"""A file that corrects a mistake counts at once, and what was found by the mistake doesn't any more."""

from __future__ import annotations

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Outcome
from agent.core.ids import NodeId
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, bring, cluster, recover, running, take_out
from tests.core.seen import of_kind, starts
from tests.simulated.script import FAILS, Turn


def test_a_check_begun_by_the_old_parameters_repairs_nothing() -> None:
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


def test_what_a_mistaken_check_called_failed_is_looked_at_before_it_is_repaired_again() -> None:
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


def test_what_a_mistake_below_it_kept_down_starts_as_the_file_is_corrected() -> None:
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


def test_what_rests_on_it_starts_once_it_was_mended_by_the_corrected_parameters() -> None:
    """A filesystem that was mounted read-only by mistake, and a database that can't start on it."""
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
def test_an_operator_who_mended_it_gives_it_all_its_local_repairs_again(asked: NodeId) -> None:
    world = running()
    for _ in range(6):
        if len(starts(world, Action.RECOVER)) == 3:
            world.command(asked, recover())
        world.breaks(A, CYDE)
        world.run(15_000)
    assert len(starts(world, Action.RECOVER)) == 6
    assert world.in_service(GROUPWARE) == [A]
