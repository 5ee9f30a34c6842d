"""Tests of `kage stop` and `kage start` for single resources, while the rest of the hierarchy stays in
service.
"""

import pytest

from agent.core.effects import Answer
from agent.core.enums import Action, Outcome, ResourceState
from agent.core.ids import NodeId, Tag
from agent.core.messages import AskKit
from tests.core.queries import resource_state, start_times
from tests.core.reference import CYDE, CYSS, FS, GROUPWARE, IP, ROUTE, A, B, bring_in_service, running
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World

pytestmark = pytest.mark.slow


def send_resource_command(
    world: World, verb: str, tag: Tag, *, above: bool = False, at: NodeId = B
) -> Answer:
    arguments = (("above", "yes"),) if above else ()
    request = world.command(
        at, AskKit(hierarchy=GROUPWARE, tag=tag, node=None, verb=verb, arguments=arguments)
    )
    world.run(5_000)
    return world.answers[request]


def test_stopped_resource_stays_stopped_until_started_without_failover() -> None:
    world = running()
    assert send_resource_command(world, "stop", IP).text == "stopping ip-vip on db-01"
    world.run(60_000)
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}
    assert resource_state(world, A, IP) is ResourceState.OSU
    assert send_resource_command(world, "start", IP).accepted
    assert world.in_service(GROUPWARE) == [A]
    assert start_times(world, Action.RESTORE, B) == []


def test_stopping_resource_with_dependents_requires_above_option() -> None:
    world = running()
    refused = send_resource_command(world, "stop", CYSS)
    assert (
        refused.text
        == "cyss_cbgrn is needed by route-vip, ip-vip. To stop them all, run: kage stop cyss_cbgrn --above"
    )
    assert world.in_service(GROUPWARE) == [A]
    assert send_resource_command(world, "stop", CYSS, above=True).accepted
    assert world.machines[A].working == {FS, CYDE}
    assert send_resource_command(world, "start", ROUTE).accepted
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}, "with what it depends on"


def test_stopping_all_resources_is_rejected_in_favour_of_out_of_service() -> None:
    world = running()
    refused = send_resource_command(world, "stop", FS, above=True)
    assert (
        refused.text
        == "this would stop every resource of groupware. To do that, run: kage stop groupware --hierarchy"
    )


def test_manual_stop_survives_agent_restart() -> None:
    world = running()
    send_resource_command(world, "stop", IP)
    world.crash(A)
    world.start(A)
    world.run(60_000)
    assert world.machines[A].working == {FS, CYDE, CYSS, ROUTE}
    assert send_resource_command(world, "start", IP).accepted
    assert world.in_service(GROUPWARE) == [A]


def test_switchover_clears_manual_stop() -> None:
    world = running()
    send_resource_command(world, "stop", IP)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    world.command(B, bring_in_service(A))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_failed_manual_stop_leaves_resource_in_service() -> None:
    world = running()
    world.script.always(A, IP, Action.REMOVE, ScriptedResult(Outcome.FAILED))
    send_resource_command(world, "stop", IP)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    world.crash(A)
    world.start(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    assert len(start_times(world, Action.REMOVE)) == 1, "the next agent doesn't try again"


def test_failure_of_other_resource_still_causes_failover() -> None:
    world = running()
    send_resource_command(world, "stop", IP)
    world.script.always(A, CYDE, Action.RECOVER, ScriptedResult(Outcome.FAILED))
    world.break_resource(A, CYDE)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=60_000)


def test_manual_stop_during_failing_recovery_prevents_failover() -> None:
    world = running()
    world.script.always(A, IP, Action.RECOVER, ScriptedResult(Outcome.FAILED, 20_000))
    world.break_resource(A, IP)
    assert world.run_until(lambda: bool(start_times(world, Action.RECOVER)), within_ms=60_000)
    send_resource_command(world, "stop", IP)
    world.run(60_000)
    assert resource_state(world, A, IP) is ResourceState.OSU
    assert FS in world.machines[A].working
    assert start_times(world, Action.RESTORE, B) == []


def test_manual_stop_does_not_wait_for_the_next_retry_of_a_start() -> None:
    world = running()
    send_resource_command(world, "stop", IP)
    world.script.always(A, IP, Action.RESTORE, ScriptedResult(Outcome.UNKNOWN))
    send_resource_command(world, "start", IP)
    attempts = len(start_times(world, Action.RESTORE))
    assert world.run_until(lambda: len(start_times(world, Action.RESTORE)) > attempts, within_ms=60_000)
    world.run(500)
    world.command(A, AskKit(hierarchy=GROUPWARE, tag=IP, node=None, verb="stop", arguments=()))
    assert world.run_until(lambda: resource_state(world, A, IP) is ResourceState.OSU, within_ms=1_500)
