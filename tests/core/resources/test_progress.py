"""Tests that progress reports extend the timeout of a restore or recover, up to `max_restore`."""

import pytest

from agent.core.enums import Action
from agent.core.model import Limits
from tests.core.reference import CYDE, GROUPWARE, A, B, bring_in_service, groupware, running, with_resource
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World

pytestmark = pytest.mark.slow

LIMITS = Limits(restore_ms=5_000, recover_ms=5_000, remove_ms=5_000, restore_most_ms=60_000)


def running_with_short_timeouts() -> World:
    return running(with_resource(groupware(), CYDE, limits=LIMITS))


@pytest.mark.parametrize(
    ("turn", "owner"),
    [
        (ScriptedResult(takes_ms=50_000, progress=True), B),
        (ScriptedResult(takes_ms=50_000), A),
        (ScriptedResult(takes_ms=70_000, progress=True), A),
    ],
)
def test_progress_extends_restore_timeout_up_to_max_restore(turn: ScriptedResult, owner: str) -> None:
    world = running_with_short_timeouts()
    world.script.once(B, CYDE, Action.RESTORE, turn)
    world.command(A, bring_in_service(B))
    world.run(90_000)
    assert world.in_service(GROUPWARE) == [owner]


@pytest.mark.parametrize(("progress", "owner"), [(True, A), (False, B)])
def test_progress_extends_recover_timeout_and_avoids_failover(progress: bool, owner: str) -> None:
    world = running_with_short_timeouts()
    world.script.once(A, CYDE, Action.RECOVER, ScriptedResult(takes_ms=50_000, progress=progress))
    world.break_resource(A, CYDE)
    world.run(90_000)
    assert world.in_service(GROUPWARE) == [owner]


def test_progress_does_not_extend_remove_timeout() -> None:
    world = running_with_short_timeouts()
    world.script.once(A, CYDE, Action.REMOVE, ScriptedResult(takes_ms=50_000, progress=True))
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=20_000)
