"""Directed scenarios for the handshake between stopping voters and the owner (`policy.planned.departure`)."""

from agent.core.ids import NodeId
from tests.simulated.violation import ViolationError
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    OWNER,
    SERVICE,
    VOTER,
    Scenario,
    Schedule,
)


def stop_agents(scene: Scenario, *nodes: NodeId) -> Scenario:
    """Stop the agents of `nodes` at the same instant, and wait until all of them have exited."""
    for node in nodes:
        scene.stop(node)
    assert scene.run_until(lambda: all(scene.machines[node].agent is None for node in nodes), 3 * GRANT_MS)
    return scene


def standbys_stop_together() -> Scenario:
    """Stop both other voters at once, and keep them away for many lease durations."""
    scene = stop_agents(Scenario(), CANDIDATE, VOTER)
    scene.run(6 * GRANT_MS)
    if scene.in_service(SERVICE) != [OWNER]:
        raise ViolationError("a healthy owner was reset")
    return scene


def pin_reaches_no_voter(scene: Scenario | None = None) -> Scenario:
    """Let the owner learn that both voters are stopping after its own messages have ceased to reach them.

    The voters restart without knowing of the pin, and elect the candidate.
    """
    scene = scene or Scenario()
    for node in (CANDIDATE, VOTER):
        scene.network.cut_one_way(OWNER, node)
        scene.stop(node)
    scene.run(4 * DELIVERY_MS)
    assert scene.node(OWNER).context.was_left_running(SERVICE)
    for node in (CANDIDATE, VOTER):
        scene.network.partition(OWNER, node)
        scene.crash(node)
        scene.start(node)
    scene.wait_for_owner(CANDIDATE, 8 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def second_pin_reaches_no_voter() -> Scenario:
    """Pin and unpin the hierarchy, and then pin it again without reaching a voter."""
    scene = stop_agents(Scenario(), CANDIDATE, VOTER)
    scene.start()
    scene.run(4 * GRANT_MS)
    return pin_reaches_no_voter(scene)


def resource_fails_while_pinned() -> Scenario:
    """Break the resource of a pinned hierarchy after its lease has expired."""
    scene = standbys_stop_together()
    scene.break_resource(OWNER, CLUSTER.hierarchies[0].resources[0].tag)
    scene.run(2 * GRANT_MS)
    return scene


SCHEDULES: dict[str, Schedule] = {
    "voter_exits_undismissed": standbys_stop_together,
    "pin_without_consent": pin_reaches_no_voter,
    "consent_outlives_pin": second_pin_reaches_no_voter,
    "pinned_hierarchy_recovers": resource_fails_while_pinned,
}
