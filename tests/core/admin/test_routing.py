"""Tests of operator commands that the receiving node must forward to another node."""

import pytest

from agent.core.effects import Kind
from agent.core.events import MessageHeard
from agent.core.ids import HierarchyId, NodeId, RequestId, Tag
from agent.core.messages import AskKit, BringInService, Reply, TakeOutOfService
from tests.core.queries import notices_of_kind
from tests.core.reference import (
    FS,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    groupware,
    recover,
    running,
    take_out_of_service,
)
from tests.support.messages import english

pytestmark = pytest.mark.slow

FOREIGN = Tag("ip-other")
TIMEOUT_MS = 5_000 + 500  # The forwarding timeout, plus two heartbeat intervals until the next tick.


def test_command_to_standby_is_executed_and_answered() -> None:
    world = running()
    request = world.command(B, bring_in_service(B))
    world.run(3_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_command_notice_names_user_after_forwarding() -> None:
    world = running()
    pause = AskKit(hierarchy=GROUPWARE, tag=FS, node=A, verb="pause")
    for node, command in ((A, pause), (B, pause), (B, bring_in_service(B))):
        world.command(node, command, user="m.sato")
        world.run(1_000)
    told = [each.text.partition(": ")[0] for each in notices_of_kind(world, Kind.COMMAND)]
    assert told == [english("asked-by", what=what, user="m.sato") for what in ("kit", "kit", "in-service")]


def test_uninvolved_third_node_forwards_command() -> None:
    world = running(groupware(nodes=(A, B, C)), nodes=(A, B, C))
    request = world.command(C, bring_in_service(B))
    world.run(3_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_node_outside_hierarchy_forwards_command() -> None:
    world = running(groupware(nodes=(A, B)), nodes=(A, B, C))
    request = world.command(C, take_out_of_service())
    world.run(3_000)
    assert world.answers[request].accepted
    assert world.occupied(GROUPWARE) == []


def test_command_forwarded_to_dead_node_fails_within_timeout() -> None:
    world = running(nodes=(A, B, C))
    world.power_off(A)
    request = world.command(B, bring_in_service(C))
    world.run(TIMEOUT_MS)
    assert not world.answers[request].accepted
    assert world.answers[request].timed_out
    assert "timed out waiting for db-01" in world.answers[request].text


def test_reply_after_timeout_is_ignored() -> None:
    world = running()
    world.power_off(A)
    request = world.command(B, take_out_of_service())
    world.run(TIMEOUT_MS)
    first = world.answers[request]
    machine = world.machines[B]
    assert machine.agent is not None
    late = Reply(request=request, accepted=True, text="done")
    world.step(machine, machine.agent, MessageHeard(machine.clock(world.now), A, late))
    assert world.answers[request] is first


def test_unknown_hierarchy_node_or_resource_is_rejected_immediately() -> None:
    world = running()
    wrong = (
        (TakeOutOfService(hierarchy=HierarchyId("mail")), "no hierarchy named mail"),
        (
            BringInService(hierarchy=GROUPWARE, node=NodeId("db-09")),
            "db-09 is not configured to run groupware (configured nodes: db-01, db-02)",
        ),
        (recover(tag=FOREIGN), "groupware has no resource named ip-other"),
    )
    for command, text in wrong:
        request = world.command(A, command)
        assert not world.answers[request].accepted
        assert text in world.answers[request].text


def test_concurrent_commands_get_separate_answers() -> None:
    world = running()
    first, second = world.command(B, bring_in_service(A)), world.command(B, take_out_of_service())
    world.run(3_000)
    assert first != second != RequestId("")
    assert "already" in world.answers[first].text
    assert "out of service" in world.answers[second].text
