"""Tests the status field on which `kage unprotect` relies before it deletes a hierarchy."""

import pytest

from agent.core.enums import Quorum
from agent.server.views.quorum import is_hold_committed
from tests.core.reference import GROUPWARE, A, B, running, take_out_of_service


@pytest.mark.parametrize("is_stored", [True, False])
def test_absent_node_takes_over_exactly_if_the_hold_is_not_committed(*, is_stored: bool) -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    world.power_off(B)
    world.run(10 * world.grant_ms)
    assert not is_hold_committed(world.node(A), GROUPWARE)
    world.arbiter.away = not is_stored
    world.command(A, take_out_of_service())
    world.run(5 * world.grant_ms)
    assert world.node(A).context.authority.register(GROUPWARE).held
    assert is_hold_committed(world.node(A), GROUPWARE) is is_stored

    world.power_off(A)
    world.arbiter.away = False
    world.boot(B)
    world.run(200_000)
    assert world.holders(GROUPWARE) == ([] if is_stored else [B])


@pytest.mark.parametrize("is_reachable", [True, False])
def test_hold_without_quorum_needs_every_node(*, is_reachable: bool) -> None:
    world = running(quorum=Quorum.NONE)
    if not is_reachable:
        world.power_off(B)
    world.command(A, take_out_of_service())
    world.run(20_000)
    assert is_hold_committed(world.node(A), GROUPWARE) is is_reachable
