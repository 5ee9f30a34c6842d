"""An operator stops single resources, and the rest of their hierarchy serves on."""

from __future__ import annotations

from agent.core.effects import Answer
from agent.core.enums import Action, Outcome, ResourceState
from agent.core.ids import NodeId, Tag
from agent.core.messages import AskKit
from tests.core.reference import CYDE, CYSS, FS, GROUPWARE, IP, ROUTE, A, B, bring, running
from tests.core.seen import starts, state
from tests.simulated.script import Turn
from tests.simulated.world import World


def ask(world: World, verb: str, tag: Tag, *, above: bool = False, at: NodeId = B) -> Answer:
    arguments = (("above", "yes"),) if above else ()
    request = world.command(
        at, AskKit(hierarchy=GROUPWARE, tag=tag, node=None, verb=verb, arguments=arguments)
    )
    world.run(5_000)
    return world.answers[request]


def test_a_resource_that_was_stopped_stays_so_until_it_is_started_and_nothing_moves() -> None:
    world = running()
    assert ask(world, "stop", IP).text == "stopping ip-vip on db-01"
    world.run(60_000)
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}
    assert state(world, A, IP) is ResourceState.OSU
    assert ask(world, "start", IP).accepted
    assert world.in_service(GROUPWARE) == [A]
    assert starts(world, Action.RESTORE, B) == []


def test_what_depends_on_it_stops_only_by_an_operators_word() -> None:
    world = running()
    refused = ask(world, "stop", CYSS)
    assert (
        refused.text == "route-vip, ip-vip would have to stop, too; to do that: kage stop cyss_cbgrn --above"
    )
    assert world.in_service(GROUPWARE) == [A]
    assert ask(world, "stop", CYSS, above=True).accepted
    assert world.machines[A].working == {FS, CYDE}
    assert ask(world, "start", ROUTE).accepted
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}, "with what it depends on"


def test_the_last_that_runs_is_stopped_as_a_hierarchy() -> None:
    world = running()
    refused = ask(world, "stop", FS, above=True)
    assert (
        refused.text == "nothing of groupware would be left; to stop all of it: kage out-of-service groupware"
    )


def test_an_agent_that_is_restarted_starts_nothing_that_was_stopped_alone() -> None:
    world = running()
    ask(world, "stop", IP)
    world.crash(A)
    world.start(A)
    world.run(60_000)
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}
    assert ask(world, "start", IP).accepted
    assert world.in_service(GROUPWARE) == [A]


def test_a_hierarchy_that_moves_starts_whole() -> None:
    world = running()
    ask(world, "stop", IP)
    world.command(A, bring(B))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    world.command(B, bring(A))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_what_cannot_be_stopped_serves_on() -> None:
    world = running()
    world.script.always(A, IP, Action.REMOVE, Turn(Outcome.FAILED))
    ask(world, "stop", IP)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    world.crash(A)
    world.start(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    assert len(starts(world, Action.REMOVE)) == 1, "the next agent doesn't try again"


def test_a_failure_elsewhere_still_moves_the_hierarchy() -> None:
    world = running()
    ask(world, "stop", IP)
    world.script.always(A, CYDE, Action.RECOVER, Turn(Outcome.FAILED))
    world.breaks(A, CYDE)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=60_000)


def test_a_stopped_resource_can_fail_no_more() -> None:
    world = running()
    world.script.always(A, IP, Action.RECOVER, Turn(Outcome.FAILED, 20_000))
    world.breaks(A, IP)
    assert world.run_until(lambda: bool(starts(world, Action.RECOVER)), within_ms=60_000)
    ask(world, "stop", IP)
    world.run(60_000)
    assert state(world, A, IP) is ResourceState.OSU
    assert FS in world.machines[A].working
    assert starts(world, Action.RESTORE, B) == []
