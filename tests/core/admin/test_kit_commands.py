"""Tests that an operator's kit command is routed to the kit on the right node, and that its answer
returns.
"""

from agent.core.effects import Answer, Kind
from agent.core.ids import NodeId, Tag
from agent.core.messages import AskKit
from tests.core.queries import notices_of_kind
from tests.core.reference import FS, GROUPWARE, A, B, running, take_out_of_service
from tests.simulated.world import World


def send_kit_command(
    world: World, at: NodeId, node: NodeId | None, *, verb: str = "pause", tag: Tag = FS
) -> Answer:
    request = world.command(at, AskKit(hierarchy=GROUPWARE, tag=tag, node=node, verb=verb))
    assert world.run_until(lambda: request in world.answers, within_ms=6_000)
    return world.answers[request]


def test_kit_command_reaches_target_from_any_node() -> None:
    world = running()
    for at in (A, B):
        for node in (A, B):
            answer = send_kit_command(world, at, node)
            assert (answer.accepted, answer.text) == (True, f"pause of fs-dir1 on {node}")
        # By default, the owner's kit answers.
        assert send_kit_command(world, at, None).text == "pause of fs-dir1 on db-01"
    assert all(world.node(each).state.asked_kits == {} for each in (A, B))


def test_only_mutating_kit_command_emits_notice() -> None:
    world = running()
    send_kit_command(world, B, A)
    told = [each.text for each in notices_of_kind(world, Kind.COMMAND)]
    assert told == ["kit: pause fs-dir1: pause of fs-dir1 on db-01"]
    send_kit_command(world, B, A, verb="details")
    world.power_off(B)
    world.run(5_000)
    assert not send_kit_command(world, A, B, verb="details").accepted
    assert [each.text for each in notices_of_kind(world, Kind.COMMAND)] == told


def test_unroutable_kit_command_is_rejected_with_reason() -> None:
    world = running()
    assert send_kit_command(world, A, A, tag=Tag("nothing")).text == "groupware has no resource named nothing"
    assert (
        send_kit_command(world, A, NodeId("db-09")).text
        == "db-09 is not configured to run groupware (configured nodes: db-01, db-02)"
    )
    world.power_off(B)
    world.run(5_000)
    assert (
        send_kit_command(world, A, B).text
        == "db-02 is unreachable: the node is lost (its heartbeats stopped)"
    )
    world.command(A, take_out_of_service())
    world.run(2_000)
    assert send_kit_command(world, A, None).text == "groupware is not in service on any node. Specify a node"
