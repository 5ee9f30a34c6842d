"""Directed scenarios in which only the guardian or the watchdog prevents a split brain. See `directed`."""

from dataclasses import replace

from agent.core.enums import Action
from agent.core.ids import HierarchyId, Tag
from agent.core.messages import BringInService
from agent.core.model import Hierarchy, Resource
from tests.simulated.script import HANGS
from tests.simulated.violation import ViolationError
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    INTERVAL_MS,
    OWNER,
    SERVICE,
    VOTER,
    Scenario,
    Schedule,
)

OTHER = Hierarchy(
    name=HierarchyId("h1"), resources=(Resource(tag=Tag("h1-low"), kit="generic"),), nodes=(OWNER, CANDIDATE)
)
TWO_HIERARCHIES = replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, OTHER))


def new_owner_starts_slowly() -> Scenario:
    """Cut off a new owner that has only a watchdog, let its disk write use up most of the lease, then freeze
    it.
    """
    scene = Scenario(guarded=False)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    authority, machine = scene.node(CANDIDATE).context.authority, scene.machines[CANDIDATE]
    while authority.register(SERVICE).owner != CANDIDATE:
        assert scene.now < 100 * GRANT_MS, "the hierarchy was never handed over"
        has_voted = scene.node(VOTER).state.quorum.seats[SERVICE].voter.vote.candidate == CANDIDATE
        machine.persist_ms = GRANT_MS * 3 // 4 if has_voted else 1
        scene.run(1)
    for peer in (OWNER, VOTER):
        scene.network.partition(CANDIDATE, peer)
    scene.run(GRANT_MS * 7 // 8)
    scene.pause(CANDIDATE, 10 * GRANT_MS)
    scene.wait_for_owner(OWNER, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def one_hierarchy_gets_no_lease(*, consent_saved: bool) -> Scenario:
    """Restart the owner of two unattended hierarchies after its peers have dropped one from their
    configuration.

    That hierarchy never gets a lease again. `consent_saved` is whether the stopping agent saved the list of
    unattended hierarchies for its successor.
    """
    scene = Scenario(cluster=TWO_HIERARCHIES)
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    for node in (CANDIDATE, VOTER):
        scene.edit(node, CLUSTER)
    if not consent_saved:
        scene.machines[OWNER].left_running = ()
    scene.start(OWNER)
    scene.wait_for_owner(OWNER, GRANT_MS)
    scene.run(4 * GRANT_MS)
    return scene


def agent_hangs_with_one_lease_missing() -> Scenario:
    """Freeze an owner that has a lease for only one of two unattended hierarchies.

    The previous agent has not saved the list of unattended hierarchies.
    """
    scene = one_hierarchy_gets_no_lease(consent_saved=False)
    if scene.in_service(SERVICE) != [OWNER]:
        raise ViolationError("a healthy owner was reset")
    scene.pause(OWNER, 10 * GRANT_MS)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def new_guardian_with_one_lease_missing() -> Scenario:
    """Kill the agent and its guardian, then freeze the next agent once it has a lease for one of two
    hierarchies.
    """
    scene = Scenario(cluster=TWO_HIERARCHIES)
    scene.crash(OWNER)
    scene.machines[OWNER].self_fence_at = None
    for node in (CANDIDATE, VOTER):
        scene.edit(node, CLUSTER)
    scene.start(OWNER)
    scene.wait_for_owner(OWNER, GRANT_MS)
    scene.run(INTERVAL_MS)
    scene.pause(OWNER, 10 * GRANT_MS)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def owner_stops_during_partition() -> Scenario:
    """Stop and restart a partitioned owner, so that only its own disk marks the hierarchy as unattended."""
    scene = Scenario()
    for peer in (CANDIDATE, VOTER):
        scene.network.partition(OWNER, peer)
    scene.stop(OWNER)
    scene.run(DELIVERY_MS)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def leftover_removal_hangs() -> Scenario:
    """Restart a partitioned owner whose resource fails its check and hangs when it is removed."""
    scene, (resource,) = Scenario(), CLUSTER.hierarchies[0].resources
    for peer in (CANDIDATE, VOTER):
        scene.network.partition(OWNER, peer)
    scene.crash(OWNER)
    scene.break_resource(OWNER, resource.tag)
    scene.script.always(OWNER, resource.tag, Action.REMOVE, HANGS)
    scene.start(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


SCHEDULES: dict[str, Schedule] = {
    "start_ignores_short_lease": new_owner_starts_slowly,
    "unattended_hierarchy_needs_lease": agent_hangs_with_one_lease_missing,
    "new_guardian_assumed_armed": new_guardian_with_one_lease_missing,
    "unattended_without_consent": owner_stops_during_partition,
    "guardian_disarmed_during_cleanup": leftover_removal_hangs,
}
