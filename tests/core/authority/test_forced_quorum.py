"""Tests the core's rules for forcing quorum, and for a host that is notified of its removal."""

from dataclasses import replace

import pytest

from agent.core.authority.forced_quorum import after_force, lost_voters
from agent.core.authority.registers import is_newer
from agent.core.effects import DurableState, Kind
from agent.core.enums import Holds
from agent.core.events import CopyFound, RemovalReported
from agent.core.ids import Instant, NodeId
from agent.core.messages import BringInService, Register, ReplicaReport, TrustReplica
from agent.core.model import Removal, VoterList
from agent.core.node import Node
from tests.simulation.directed import CANDIDATE, GRANT_MS, OWNER, SERVICE, VOTER
from tests.simulation.directed_forced_quorum import (
    MIRRORED,
    THREE_RUNNERS,
    ForcedScenario,
    lost_majority_returns,
    survivor_missed_writes,
)

LOST, ALL, NEW_LIST = (OWNER, VOTER), (OWNER, CANDIDATE, VOTER), VoterList(number=1, mark="1")
REGISTER = Register(hierarchy=SERVICE, term=7, revision=20, owner=OWNER, in_sync=ALL)


@pytest.mark.parametrize(
    ("owner", "in_sync", "expected"),
    [
        (OWNER, ALL, LOST),
        (CANDIDATE, ALL, LOST),  # The others may have taken over from the survivor.
        (CANDIDATE, (CANDIDATE,), LOST),  # The survivor may have dropped the others without a majority.
        (OWNER, (CANDIDATE,), (OWNER,)),  # The owner may have resynced its own disk since.
        (OWNER, (), ()),
    ],
)
def test_survivor_leaves_the_in_sync_set(
    owner: NodeId, in_sync: tuple[NodeId, ...], expected: tuple[NodeId, ...]
) -> None:
    assert after_force(replace(REGISTER, owner=owner, in_sync=in_sync), LOST, NEW_LIST).in_sync == expected


def test_forced_register_supersedes_unseen_terms_and_is_converted_once() -> None:
    forced = after_force(replace(REGISTER, unattended=True, suspects=(VOTER,)), LOST, NEW_LIST)
    assert (forced.owner, forced.unattended, forced.suspects) == (None, False, ())
    assert is_newer(forced, replace(REGISTER, term=5_000), MIRRORED.hierarchy(SERVICE))
    taken = replace(forced, term=forced.term + 1, owner=CANDIDATE, in_sync=(CANDIDATE,))
    assert after_force(taken, LOST, NEW_LIST) == taken


def test_force_preserves_a_hold_and_a_survivors_unattended_hierarchy() -> None:
    assert after_force(replace(REGISTER, owner=None, held=True), LOST, NEW_LIST).held
    unattended = replace(REGISTER, owner=CANDIDATE, unattended=True)
    assert after_force(unattended, LOST, NEW_LIST) == unattended


def test_lost_voters_are_the_appended_entries() -> None:
    assert lost_voters((OWNER,), (OWNER, VOTER, OWNER)) == (VOTER, OWNER)
    assert lost_voters(LOST, LOST) == lost_voters(LOST, ()) == ()


def test_stale_survivor_waits_until_the_operator_names_the_lost_writers() -> None:
    scene = survivor_missed_writes()
    assert not scene.in_service(SERVICE)
    assert not scene.answers[scene.command(CANDIDATE, BringInService(hierarchy=SERVICE))].accepted
    command = TrustReplica(hierarchy=SERVICE, node=CANDIDATE, first=False, lose_writes_of=())
    machine, tag = scene.machines[CANDIDATE], MIRRORED.hierarchy(SERVICE).replicated[0]
    assert machine.agent is not None
    found = CopyFound(machine.clock(scene.now), SERVICE, ReplicaReport(tag=tag, holds=Holds.WHOLE))
    scene.step(machine, machine.agent, found)
    assert f"--lose-writes-of {OWNER},{VOTER}" in scene.answers[scene.command(CANDIDATE, command)].text
    scene.mirrors[SERVICE].stale.clear()  # The operator accepts the loss.
    assert scene.answers[scene.command(CANDIDATE, replace(command, lose_writes_of=LOST))].accepted
    scene.run(2 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]


def test_rebooted_owner_does_not_trust_its_replica() -> None:
    scene = ForcedScenario(MIRRORED)
    scene.lose(CANDIDATE, VOTER)
    scene.force(CANDIDATE, VOTER)
    assert scene.node(OWNER).context.authority.register(SERVICE).in_sync == (CANDIDATE, VOTER)
    assert not scene.in_service(SERVICE)


def test_forced_list_cannot_accompany_another_change_of_voters() -> None:
    scene = ForcedScenario(THREE_RUNNERS)
    scene.lose(*LOST)
    after = scene.without(*LOST)
    assert scene.change_rejection(CANDIDATE, after) == ""
    for wrong in (replace(after, replaced=()), replace(after, arbiter=True), replace(after, forced=(OWNER,))):
        assert "only kage quorum force" in scene.change_rejection(CANDIDATE, wrong)


def test_agent_that_has_just_started_does_not_force_quorum() -> None:
    scene = ForcedScenario(THREE_RUNNERS)
    scene.lose(*LOST)
    scene.crash(CANDIDATE)
    scene.start(CANDIDATE)
    assert "has just started" in scene.change_rejection(CANDIDATE, scene.without(*LOST))


def test_returning_nodes_raise_one_alarm_each_and_do_not_vote() -> None:
    scene = lost_majority_returns()
    assert sorted(node for _, node, notice in scene.notices if notice.kind is Kind.NODE_REMOVED) == [*LOST]
    for node in LOST:
        vote_state = scene.node(node).context.authority.vote_state(SERVICE)
        assert vote_state is not None
        assert vote_state.vote is None
    assert scene.in_service(SERVICE) == [CANDIDATE]


def test_host_that_joins_again_forgets_its_removal_and_its_registers() -> None:
    durable = DurableState(
        registers=(REGISTER,),
        voter_list=VoterList(mark="0"),
        learning=True,
        removal=Removal(peer=CANDIDATE, count=1),
    )
    cluster = replace(MIRRORED, replaced=LOST, forced=LOST, voters_mark="3")
    node = Node.starting(OWNER, cluster, durable, Instant(1), same_boot=False, machine="i-1")
    node.step(RemovalReported(Instant(2), CANDIDATE, 1))  # The notice is meant for the name's previous voter.
    assert node.state.quorum.removal is None
    assert node.state.quorum.learning is not None
    assert node.context.authority.register(SERVICE) == Register(hierarchy=SERVICE)
