"""Tests of the conditions under which readiness orders a takeover, and of the reasons for ineligibility."""

import pytest

from agent.core.enums import Quorum, ReadinessState
from agent.core.ids import NodeId
from agent.core.messages import Register
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership.placement import Candidate, rank_candidates
from agent.core.text import ineligibility
from agent.i18n import texts
from tests.core.reference import GROUPWARE, A, B, C, cluster, groupware
from tests.simulated.world import World
from tests.simulation.readiness import report

READY, UNKNOWN, NOT_READY = ReadinessState


def three_nodes(quorum: Quorum = Quorum.MAJORITY, *, arbiter: bool = False) -> World:
    world = World(cluster(nodes=(A, B, C), quorum=quorum, arbiter=arbiter))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 30_000)
    world.run(3_000)
    return world


def lose_owner(world: World) -> tuple[NodeId, int]:
    """Power the owner off, and return its successor and the duration of the outage."""
    world.power_off(A)
    lost_at = world.now
    assert world.run_until(lambda: bool(world.in_service(GROUPWARE)), 30_000)
    return world.in_service(GROUPWARE)[0], world.now - lost_at


@pytest.mark.parametrize(
    ("states", "quorum", "expected"),
    [
        ({B: NOT_READY, C: READY}, Quorum.MAJORITY, C),
        ({B: NOT_READY, C: UNKNOWN}, Quorum.MAJORITY, C),
        ({B: NOT_READY, C: NOT_READY}, Quorum.MAJORITY, B),
        ({C: READY}, Quorum.MAJORITY, B),
        ({B: NOT_READY, C: READY}, Quorum.NONE, B),
    ],
)
def test_readiness_orders_takeover_without_delaying_it(
    states: dict[NodeId, ReadinessState], quorum: Quorum, expected: NodeId
) -> None:
    world, (_, usual_ms) = three_nodes(quorum), lose_owner(three_nodes(quorum))
    for node, state in states.items():
        report(world, node, state)
    successor, outage_ms = lose_owner(world)
    assert successor == expected
    assert outage_ms <= usual_ms + 50


def test_unready_standby_does_not_wait_for_ready_one_that_lacks_the_arbiter() -> None:
    outages = []
    for state in (READY, NOT_READY):
        world = three_nodes(arbiter=True)
        world.arbiter.unreachable.add(C)
        report(world, B, state)
        world.run(60_000)
        outages.append(lose_owner(world))
    assert outages[0] == outages[1]


@pytest.mark.parametrize("cause", Cause)
def test_readiness_excludes_no_node(cause: Cause) -> None:
    only = Candidate(node=B, peer_status=None, ineligibility_reason="", readiness=NOT_READY)
    assert rank_candidates(groupware(), Register(hierarchy=GROUPWARE), [only], cause) == [only]


def test_handover_prefers_reach_then_readiness_then_avoidance() -> None:
    nodes = [
        Candidate(
            node=node,
            peer_status=None,
            ineligibility_reason="",
            reach=reach,
            readiness=state,
            avoided=avoided,
        )
        for node, reach, state, avoided in ((A, 0, UNKNOWN, 0), (B, 0, READY, 1), (C, 1, NOT_READY, 1))
    ]
    spec = groupware(nodes=(A, B, C))
    assert rank_candidates(spec, Register(hierarchy=GROUPWARE), nodes, Cause.FAILURE) == nodes[::-1]


def test_texts_of_ineligibility_equal_those_of_the_catalogue() -> None:
    catalogue = {id_: text for id_, text in texts().phrase.items() if id_.startswith("unfit-")}
    assert catalogue == ineligibility.TEXTS
