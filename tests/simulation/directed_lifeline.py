"""Directed scenarios in which only the guardian or the watchdog prevents a split brain. See `directed`."""

from __future__ import annotations

from dataclasses import replace

from agent.core.enums import Action
from agent.core.ids import HierarchyId, Tag
from agent.core.messages import BringInService
from agent.core.model import Hierarchy, Resource
from tests.simulated.script import HANGS
from tests.simulated.violation import Violation
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    GRANT_MS,
    INTERVAL_MS,
    OWNER,
    SERVICE,
    SOON_MS,
    VOTER,
    Scene,
    Schedule,
)

OTHER = Hierarchy(
    name=HierarchyId("h1"), resources=(Resource(tag=Tag("h1-low"), kit="generic"),), nodes=(OWNER, CANDIDATE)
)
TWO = replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, OTHER))


def a_winner_is_slow_to_begin() -> Scene:
    """Cut off a new owner that has only a watchdog, let its disk write use up most of the lease, then freeze
    it.
    """
    scene = Scene(guarded=False)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    authority, machine = scene.node(CANDIDATE).parts.authority, scene.machines[CANDIDATE]
    while authority.register(SERVICE).owner != CANDIDATE:
        assert scene.now < 100 * GRANT_MS, "the hierarchy was never handed over"
        has_voted = scene.node(VOTER).state.quorum.seats[SERVICE].voter.vote.candidate == CANDIDATE
        machine.persist_ms = GRANT_MS * 3 // 4 if has_voted else 1
        scene.run(1)
    for peer in (OWNER, VOTER):
        scene.network.part(CANDIDATE, peer)
    scene.run(GRANT_MS * 7 // 8)
    scene.pause(CANDIDATE, 10 * GRANT_MS)
    scene.wait_for(OWNER, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def one_of_two_is_never_granted_again(*, noted: bool) -> Scene:
    """Restart the owner of two unattended hierarchies after its peers have dropped one from their
    configuration.

    That hierarchy never gets a lease again. `consent_saved` is whether the stopping agent saved the list of
    unattended hierarchies for its successor.
    """
    scene = Scene(cluster=TWO)
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    for node in (CANDIDATE, VOTER):
        scene.edit(node, CLUSTER)
    if not noted:
        scene.machines[OWNER].left_running = ()
    scene.start(OWNER)
    scene.wait_for(OWNER, GRANT_MS)
    scene.run(4 * GRANT_MS)
    return scene


def an_agent_hangs_beside_what_isnt_granted() -> Scene:
    """Freeze an owner that has a lease for only one of two unattended hierarchies.

    As in an older release, the previous agent did not save the list of unattended hierarchies.
    """
    scene = one_of_two_is_never_granted_again(noted=False)
    if scene.in_service(SERVICE) != [OWNER]:
        raise Violation("a healthy owner was reset")
    scene.pause(OWNER, 10 * GRANT_MS)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def a_new_guardian_begins_beside_what_isnt_granted() -> Scene:
    """Kill the agent and its guardian, then freeze the next agent once it has a lease for one of two
    hierarchies.
    """
    scene = Scene(cluster=TWO)
    scene.crash(OWNER)
    scene.machines[OWNER].bites_at = None
    for node in (CANDIDATE, VOTER):
        scene.edit(node, CLUSTER)
    scene.start(OWNER)
    scene.wait_for(OWNER, GRANT_MS)
    scene.run(INTERVAL_MS)
    scene.pause(OWNER, 10 * GRANT_MS)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def an_owner_is_restarted_unheard() -> Scene:
    """Stop and restart a partitioned owner, so that only its own disk marks the hierarchy as unattended."""
    scene = Scene()
    for peer in (CANDIDATE, VOTER):
        scene.network.part(OWNER, peer)
    scene.stop(OWNER)
    scene.run(SOON_MS)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def what_no_check_finds_cant_be_removed() -> Scene:
    """Restart a partitioned owner whose resource fails its check and hangs when it is removed."""
    scene, (resource,) = Scene(), CLUSTER.hierarchies[0].resources
    for peer in (CANDIDATE, VOTER):
        scene.network.part(OWNER, peer)
    scene.crash(OWNER)
    scene.breaks(OWNER, resource.tag)
    scene.script.always(OWNER, resource.tag, Action.REMOVE, HANGS)
    scene.start(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


SCHEDULES: dict[str, Schedule] = {
    "a_service_begins_on_any_grant": a_winner_is_slow_to_begin,
    "what_was_left_running_waits_for_grants": an_agent_hangs_beside_what_isnt_granted,
    "a_guardian_always_has_an_earlier_instant": a_new_guardian_begins_beside_what_isnt_granted,
    "whatever_was_left_running_was_agreed": an_owner_is_restarted_unheard,
    "a_remove_that_began_is_as_good_as_done": what_no_check_finds_cant_be_removed,
}
