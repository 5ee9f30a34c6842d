"""Tests that `kage plan` predicts what then happens in a simulated cluster, and that planning changes no
state.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from agent.core.enums import Action, Quorum
from agent.core.ids import NodeId
from agent.plan.durations import Length, Lengths
from agent.plan.incidents import (
    AgentStops,
    ConfigReplaced,
    Incident,
    NodeLeaves,
    NodeLost,
    PathLost,
    ResourceFailed,
)
from agent.plan.outcome import Course, follow
from agent.plan.simulation import Rehearsal, Snapshot
from agent.storage.journal_codec import decode_header, encode_header
from tests.core.reference import CHAIN, CYDE, ENI_0, GROUPWARE, A, B, bring, chain, cluster, groupware
from tests.simulated.script import FAILS, Turn
from tests.simulated.world import World
from tests.simulation import options
from tests.simulation.faults import Faults, draw
from tests.simulation.run import begun

# For the lowest resource. Each resource above it takes this much longer than the one below.
STARTS_MS, STOPS_MS = 100, 60


def used(**settings: Any) -> World:
    """Return a cluster whose hierarchy was switched to db-02 and back, so that action durations are on
    record.
    """
    hierarchy = groupware(resources=chain(*CHAIN, check_interval_ms=500))
    world = World(cluster(hierarchy, quorum=Quorum.MAJORITY, arbiter=True, **settings), rules=())
    for node in (A, B):
        for times, tag in enumerate(CHAIN, 1):
            world.script.always(node, tag, Action.RESTORE, Turn(takes_ms=times * STARTS_MS))
            world.script.always(node, tag, Action.REMOVE, Turn(takes_ms=times * STOPS_MS))
    world.start()
    runs_on(world, A)
    for node in (B, A):
        world.command(A, bring(node))
        runs_on(world, node)
    world.run(5_000)
    return world


def runs_on(world: World, node: NodeId) -> None:
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [node], 60_000)


def written(world: World) -> dict[NodeId, bytes]:
    """Return the serialized state of every running agent."""
    agents = {name: each.agent for name, each in world.machines.items()}
    return {name: encode_header("", agent.node.state) for name, agent in agents.items() if agent is not None}


def rehearsed(world: World, incident: Incident) -> tuple[Rehearsal, Course]:
    """Predict an incident from the nodes' states and notices. Return the simulation and the first outcome."""
    before = written(world)
    snapshots = {}
    for name, state in before.items():
        agent, at = world.machines[name].agent, world.machines[name].clock(world.now)
        assert agent is not None
        snapshots[name] = Snapshot(state=decode_header(state).state, at=at, incarnation=agent.incarnation)
    rehearsal = Rehearsal(snapshots, Lengths((node, notice) for _, node, notice in world.notices))
    following = follow(rehearsal, incident, next(reversed(snapshots)))
    while True:
        try:
            next(following)
        except StopIteration as end:
            assert written(world) == before, "a plan changes nothing"
            return rehearsal, end.value[0]


def happens(world: World, incident: Incident) -> None:
    """Inject the incident into the simulated cluster."""
    match incident:
        case NodeLost(node):
            world.power_off(node)
        case NodeLeaves(node):
            world.depart(node)
        case ResourceFailed(tag):
            world.script.always(A, tag, Action.RECOVER, FAILS)
            world.breaks(A, tag)
        case PathLost(path):
            for one, other in ((A, B), (B, A)):
                world.network.cut(path, one, other)
        case _:
            world.command(B, incident)


def outage_ms(world: World) -> int:
    """Run until the hierarchy has been in service for 15 s without interruption, and return its total
    downtime.
    """
    out_ms = well_ms = 0
    while well_ms < 15_000:
        world.run(10)
        out = not world.in_service(GROUPWARE)
        out_ms, well_ms = out_ms + 10 * out, 0 if out else well_ms + 10
    return out_ms


@pytest.mark.parametrize("incident", [NodeLost(A), NodeLeaves(A), ResourceFailed(CYDE), bring(B)], ids=repr)
def test_predicted_downtime_matches_actual_downtime(incident: Incident) -> None:
    world = used()
    _, course = rehearsed(world, incident)
    happens(world, incident)
    assert outage_ms(world) == pytest.approx(course.out_ms, rel=0.3)
    assert (course.before, course.after, world.in_service(GROUPWARE)) == (A, B, [B])


def test_loss_of_one_comm_path_predicts_no_downtime() -> None:
    _, course = rehearsed(used(), PathLost(ENI_0))
    assert (course.before, course.after, course.out_ms) == (A, A, 0)


def test_agent_stop_predicts_no_downtime() -> None:
    for node in (A, B):
        rehearsal, course = rehearsed(used(), AgentStops(node))
        assert (course.before, course.after, course.out_ms) == (A, A, 0)
        assert node not in rehearsal.nodes


def test_agent_downtime_is_estimated_from_earlier_restarts() -> None:
    world = used()
    for _ in range(2):
        world.stop(B)
        world.run(7_000)
        world.start(B)
        world.run(5_000)
    lengths = Lengths((node, notice) for _, node, notice in world.notices)
    assert lengths.away(B).times == 2
    assert lengths.away(B).ms == pytest.approx(7_000, rel=0.2)
    assert lengths.away(A) == Length(lengths.away(B).ms, 0), "guessed by the others"


def test_replaced_resource_predicts_downtime_of_its_stop_and_start() -> None:
    world, top = used(), CHAIN[-1]
    changes = ConfigReplaced(cluster=world.cluster, replaced=(top,), removed=(), grown=(), altered=())
    _, course = rehearsed(world, changes)
    assert (course.before, course.after) == (A, A)
    assert course.out_ms == pytest.approx(len(CHAIN) * (STOPS_MS + STARTS_MS), rel=0.15)
    _, course = rehearsed(world, replace(changes, replaced=()))
    assert (course.after, course.out_ms) == (A, 0)


def test_added_or_removed_resource_predicts_no_downtime() -> None:
    world, top = used(), CHAIN[-1]
    fewer = replace(world.cluster, hierarchies=(groupware(resources=chain(*CHAIN[:-1])),))
    changes = ConfigReplaced(cluster=fewer, replaced=(), removed=(top,), grown=(), altered=())
    _, course = rehearsed(world, changes)
    assert (course.before, course.after, course.out_ms) == (A, A, 0)
    more = replace(world.cluster, hierarchies=(groupware(resources=chain(*CHAIN, "new")),))
    rehearsal, course = rehearsed(world, replace(changes, cluster=more, removed=()))
    assert (course.before, course.after, course.out_ms) == (A, A, 0)
    assert "new" in rehearsal.nodes[A].working


def test_plan_reports_why_failover_would_be_blocked() -> None:
    world = used()
    world.arbiter.away = True
    world.run(40_000)  # Wait until the nodes notice the outage.
    _, course = rehearsed(world, NodeLost(A))
    assert (course.before, course.after) == (A, None)
    assert course.why_not == "db-02: too few voters answer to make a majority"


def test_plan_predicts_command_rejection() -> None:
    world = used()
    world.power_off(A)
    runs_on(world, B)
    rehearsal, course = rehearsed(world, bring(A))
    assert "db-01" in rehearsal.refused
    assert (course.before, course.after, course.out_ms) == (B, B, 0)


def test_plan_works_when_node_configurations_differ() -> None:
    world = used()
    world.edit(A, replace(world.cluster, hierarchies=()))
    _, course = rehearsed(world, NodeLost(A))
    assert course.after == B


def test_plan_terminates_during_random_faults() -> None:
    chosen = options.draw(9, scale=1)
    world = begun(chosen, ())
    Faults(world).schedule(draw(chosen))
    for _ in range(5):
        world.run(2 * world.grant_ms)
        if alive := list(written(world)):
            rehearsal, _ = rehearsed(world, NodeLeaves(alive[0]))
            assert rehearsal.now < 200 * world.grant_ms
