"""Tests that `kage plan` predicts what then happens in a simulated cluster, and that planning changes no
state.
"""

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, OnShutdown, Quorum
from agent.core.ids import NodeId
from agent.core.messages import BringInService
from agent.plan.durations import DurationEstimate, DurationEstimator
from agent.plan.incidents import (
    AgentStops,
    ConfigReplaced,
    Incident,
    NodeLeaves,
    NodeLost,
    PathLost,
    ResourceFailed,
)
from agent.plan.outcome import HierarchyOutcome, simulate_incident
from agent.plan.simulation import ClusterSimulation, Snapshot
from agent.storage.journal_codec import decode_header, encode_header
from tests.core.policy.test_relations import DB, WEB, hierarchy, started
from tests.core.reference import (
    CHAIN,
    CYDE,
    ENI_0,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    chain,
    cluster,
    groupware,
    running,
)
from tests.simulated.script import FAILS, ScriptedResult
from tests.simulated.world import World
from tests.simulation import options
from tests.simulation.faults import FaultInjector, generate
from tests.simulation.run import create_world

# For the lowest resource. Each resource above it takes this much longer than the one below.
RESTORE_MS, REMOVE_MS = 100, 60


def world_with_history(**settings: Any) -> World:
    """Return a cluster whose hierarchy was switched to db-02 and back, so that action durations are on
    record.
    """
    spec = groupware(resources=chain(*CHAIN, check_interval_ms=500))
    world = World(cluster(spec, quorum=Quorum.MAJORITY, arbiter=True, **settings), checkers=())
    for node in (A, B):
        for times, tag in enumerate(CHAIN, 1):
            world.script.always(node, tag, Action.RESTORE, ScriptedResult(takes_ms=times * RESTORE_MS))
            world.script.always(node, tag, Action.REMOVE, ScriptedResult(takes_ms=times * REMOVE_MS))
    world.start()
    wait_in_service(world, A)
    for node in (B, A):
        world.command(A, bring_in_service(node))
        wait_in_service(world, node)
    world.run(5_000)
    return world


def wait_in_service(world: World, node: NodeId) -> None:
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [node], 60_000)


def serialized_states(world: World) -> dict[NodeId, bytes]:
    """Return the serialized state of every running agent."""
    agents = {name: each.agent for name, each in world.machines.items()}
    return {name: encode_header("", agent.node.state) for name, agent in agents.items() if agent is not None}


def predict(world: World, incident: Incident) -> tuple[ClusterSimulation, HierarchyOutcome]:
    """Predict an incident from the nodes' states and notices. Return the simulation and the first outcome."""
    simulation, outcomes = predict_all(world, incident)
    return simulation, outcomes[0]


def predict_all(world: World, incident: Incident) -> tuple[ClusterSimulation, list[HierarchyOutcome]]:
    """Predict an incident, and return the simulation and the outcome of every hierarchy."""
    before = serialized_states(world)
    snapshots = {}
    for name, state in before.items():
        agent, at = world.machines[name].agent, world.machines[name].clock(world.now)
        assert agent is not None
        snapshots[name] = Snapshot(state=decode_header(state).state, at=at, incarnation=agent.incarnation)
    rehearsal = ClusterSimulation(
        snapshots, DurationEstimator((node, notice) for _, node, notice in world.notices)
    )
    following = simulate_incident(rehearsal, incident, next(reversed(snapshots)))
    while True:
        try:
            next(following)
        except StopIteration as end:
            assert serialized_states(world) == before, "a plan changes nothing"
            return rehearsal, end.value


def inject(world: World, incident: Incident) -> None:
    """Inject the incident into the simulated cluster."""
    match incident:
        case NodeLost(node):
            world.power_off(node)
        case NodeLeaves(node):
            world.depart(node)
        case ResourceFailed(tag):
            world.script.always(A, tag, Action.RECOVER, FAILS)
            world.break_resource(A, tag)
        case PathLost(path):
            for one, other in ((A, B), (B, A)):
                world.network.cut(path, one, other)
        case _:
            world.command(B, incident)


def measure_downtime_ms(world: World) -> int:
    """Run until the hierarchy has been in service for 15 s without interruption, and return its total
    downtime.
    """
    out_ms = well_ms = 0
    while well_ms < 15_000:
        world.run(10)
        out = not world.in_service(GROUPWARE)
        out_ms, well_ms = out_ms + 10 * out, 0 if out else well_ms + 10
    return out_ms


@pytest.mark.parametrize(
    "incident", [NodeLost(A), NodeLeaves(A), ResourceFailed(CYDE), bring_in_service(B)], ids=repr
)
def test_predicted_downtime_matches_actual_downtime(incident: Incident) -> None:
    world = world_with_history()
    _, course = predict(world, incident)
    inject(world, incident)
    assert measure_downtime_ms(world) == pytest.approx(course.downtime_ms, rel=0.3)
    assert (course.before, course.after, world.in_service(GROUPWARE)) == (A, B, [B])


def test_loss_of_one_comm_path_predicts_no_downtime() -> None:
    _, course = predict(world_with_history(), PathLost(ENI_0))
    assert (course.before, course.after, course.downtime_ms) == (A, A, 0)


def test_agent_stop_predicts_no_downtime() -> None:
    for node in (A, B):
        rehearsal, course = predict(world_with_history(), AgentStops(node))
        assert (course.before, course.after, course.downtime_ms) == (A, A, 0)
        assert node not in rehearsal.nodes


def test_agent_downtime_is_estimated_from_earlier_restarts() -> None:
    world = world_with_history()
    for _ in range(2):
        world.stop(B)
        world.run(7_000)
        world.start(B)
        world.run(5_000)
    lengths = DurationEstimator((node, notice) for _, node, notice in world.notices)
    assert lengths.estimate_downtime(B).sample_count == 2
    assert lengths.estimate_downtime(B).ms == pytest.approx(7_000, rel=0.2)
    assert lengths.estimate_downtime(A) == DurationEstimate(lengths.estimate_downtime(B).ms, 0), (
        "guessed by the others"
    )


def test_replaced_resource_predicts_downtime_of_its_stop_and_start() -> None:
    world, top = world_with_history(), CHAIN[-1]
    changes = ConfigReplaced(cluster=world.cluster, replaced=(top,), removed=(), grown=(), altered=())
    _, course = predict(world, changes)
    assert (course.before, course.after) == (A, A)
    assert course.downtime_ms == pytest.approx(len(CHAIN) * (REMOVE_MS + RESTORE_MS), rel=0.15)
    _, course = predict(world, replace(changes, replaced=()))
    assert (course.after, course.downtime_ms) == (A, 0)


def test_added_or_removed_resource_predicts_no_downtime() -> None:
    world, top = world_with_history(), CHAIN[-1]
    fewer = replace(world.cluster, hierarchies=(groupware(resources=chain(*CHAIN[:-1])),))
    changes = ConfigReplaced(cluster=fewer, replaced=(), removed=(top,), grown=(), altered=())
    _, course = predict(world, changes)
    assert (course.before, course.after, course.downtime_ms) == (A, A, 0)
    more = replace(world.cluster, hierarchies=(groupware(resources=chain(*CHAIN, "new")),))
    rehearsal, course = predict(world, replace(changes, cluster=more, removed=()))
    assert (course.before, course.after, course.downtime_ms) == (A, A, 0)
    assert "new" in rehearsal.nodes[A].working


def test_plan_reports_why_failover_would_be_blocked() -> None:
    world = world_with_history()
    world.arbiter.away = True
    world.run(40_000)  # Wait until the nodes notice the outage.
    _, course = predict(world, NodeLost(A))
    assert (course.before, course.after) == (A, None)
    assert course.outage_reason == "db-02: no quorum: too few voters are reachable"


def test_plan_predicts_command_rejection() -> None:
    world = world_with_history()
    world.power_off(A)
    wait_in_service(world, B)
    rehearsal, course = predict(world, bring_in_service(A))
    assert "db-01" in rehearsal.rejection
    assert (course.before, course.after, course.downtime_ms) == (B, B, 0)


def test_plan_works_when_node_configurations_differ() -> None:
    world = world_with_history()
    world.edit(A, replace(world.cluster, hierarchies=()))
    _, course = predict(world, NodeLost(A))
    assert course.after == B


def test_plan_terminates_during_random_faults() -> None:
    chosen = options.generate(9, scale=1)
    world = create_world(chosen, ())
    FaultInjector(world).schedule(generate(chosen))
    for _ in range(5):
        world.run(2 * world.grant_ms)
        if alive := list(serialized_states(world)):
            rehearsal, _ = predict(world, NodeLeaves(alive[0]))
            assert rehearsal.now < 200 * world.grant_ms


@pytest.mark.parametrize("incident", [NodeLost(A), NodeLeaves(A)], ids=repr)
def test_prediction_follows_start_order_and_avoidance(incident: Incident) -> None:
    world = started(hierarchy(WEB, waits_for=(DB,), avoid=(DB,)), hierarchy(DB))
    world.command(A, BringInService(hierarchy=WEB, node=A))
    world.run(10_000)
    simulation, web = predict(world, incident)
    starts = [notice.hierarchy for _, _, notice in simulation.notices if notice.kind is Kind.IN_SERVICE]
    assert starts == [DB, WEB]
    inject(world, incident)
    world.run(20_000)
    assert [web.after] == world.in_service(WEB) != world.in_service(DB)


@pytest.mark.parametrize("on_shutdown", list(OnShutdown))
@pytest.mark.parametrize("leaver", [A, B])
@pytest.mark.parametrize("third", ["up", "off", "arbiter", "failed arbiter"])
def test_shutdown_has_predicted_outcome_with_voters_already_down(
    third: str, leaver: NodeId, on_shutdown: OnShutdown
) -> None:
    arbiter = "arbiter" in third
    nodes = (A, B) if arbiter else (A, B, C)
    world = running(groupware(on_shutdown=on_shutdown), quorum=Quorum.MAJORITY, nodes=nodes, arbiter=arbiter)
    if third == "off":
        world.power_off(C)
    world.arbiter.away = third == "failed arbiter"
    world.run(35_000)
    _, outcome = predict(world, NodeLeaves(leaver))
    world.shut_down(leaver)
    world.run(40_000)
    assert world.in_service(GROUPWARE) == ([] if outcome.after is None else [outcome.after])


def test_plan_assumes_that_departing_voter_shuts_down() -> None:
    world = running(groupware(), quorum=Quorum.MAJORITY, nodes=(A, B, C))
    world.depart(C)
    world.run(1_000)
    simulation, outcome = predict(world, NodeLost(A))
    assert (simulation.already_departing, outcome.after) == ([C], None)
