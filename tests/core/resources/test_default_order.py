"""Tests of an application that starts after a filesystem without depending on it."""

from agent.core.effects import Answer, Kind
from agent.core.enums import Action
from agent.core.ids import Tag
from agent.core.messages import AskKit
from agent.core.model import Resource
from tests.core.queries import notices_of_kind, start_times
from tests.core.reference import GROUPWARE, A, B, bring_in_service, groupware, running
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World

DATA, APP, OTHER = Tag("data"), Tag("app"), Tag("other")
SPEC = groupware(
    resources=(
        Resource(tag=DATA, kit="filesystem", check_interval_ms=600_000),
        Resource(tag=OTHER, kit="ip"),
        Resource(tag=APP, kit="generic", starts_after=(DATA,), check_interval_ms=1_000),
    )
)


def send(world: World, verb: str, tag: Tag) -> Answer:
    request = world.command(A, AskKit(hierarchy=GROUPWARE, tag=tag, node=None, verb=verb, arguments=()))
    world.run(5_000)
    return world.answers[request]


def test_application_starts_after_and_stops_before_the_filesystem() -> None:
    world = running(SPEC)
    world.script.once(A, APP, Action.REMOVE, ScriptedResult(takes_ms=700))
    world.script.once(B, DATA, Action.RESTORE, ScriptedResult(takes_ms=3_000))
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    for action, node, first, second, took_ms in (
        (Action.REMOVE, A, APP, DATA, 700),
        (Action.RESTORE, B, DATA, APP, 3_000),
    ):
        (before,), (after,) = (start_times(world, action, node, tag) for tag in (first, second))
        assert after >= before + took_ms


def test_stop_of_the_filesystem_leaves_the_application_running() -> None:
    world = running(SPEC)
    assert send(world, "stop", DATA).accepted
    assert world.machines[A].working == {APP, OTHER}


def test_failed_application_waits_for_a_stopped_filesystem_and_says_so() -> None:
    world = running(SPEC)
    send(world, "stop", DATA)
    world.machines[A].working.discard(APP)
    world.run(60_000)
    assert start_times(world, Action.RECOVER, A, APP) == []
    assert "kage start data" in notices_of_kind(world, Kind.RESOURCE_FAILED)[-1].text
    assert send(world, "start", DATA).accepted
    assert world.machines[A].working == {DATA, APP, OTHER}


def test_start_of_the_application_includes_the_filesystem() -> None:
    world = running(SPEC)
    send(world, "stop", APP)
    send(world, "stop", DATA)
    assert send(world, "start", APP).accepted
    assert world.machines[A].working == {DATA, APP, OTHER}


def test_recovery_first_repairs_a_filesystem_that_has_vanished() -> None:
    world = running(SPEC)
    world.machines[A].working -= {DATA, APP}
    world.run(5_000)
    recovered = [start.tag for _, _, start in world.actions if start.action is Action.RECOVER]
    assert recovered == [DATA, APP]
