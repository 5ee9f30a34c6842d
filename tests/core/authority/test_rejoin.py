"""Tests of nodes whose durable state is lost or comes from another host, and of clones of a node."""

from dataclasses import replace

import pytest

from agent.core.effects import DurableState
from agent.core.enums import Phase, Quorum
from agent.core.events import AddressChecked
from agent.core.ids import Instant, NodeId
from agent.core.initial_state import UNKNOWN_MACHINE
from agent.core.messages import BringInService, HierarchyReport, Register, Report, VoteRecord, VoteState
from agent.core.model import VoterList
from agent.core.node import Node
from tests.core.host import CLUSTER, DB, ME, PEER, Host
from tests.core.queries import ineligibility
from tests.core.reference import FS, GROUPWARE, A, B, C, cluster, groupware, running, with_resource
from tests.simulated.world import World
from tests.support.messages import fields

MAJORITY = replace(CLUSTER, quorum=Quorum.MAJORITY)


def owner(term: int) -> Report:
    """Return a report in which the peer owns the hierarchy in this term."""
    hierarchy = HierarchyReport(
        register=Register(hierarchy=DB, term=term, owner=PEER),
        stance=VoteState(claims=term, vote=VoteRecord(hierarchy=DB, term=term, candidate=PEER)),
        phase=Phase.RUNNING,
        probed=True,
        eligible=True,
    )
    return Report(revision=1, hierarchies=(hierarchy,))


def vote(host: Host) -> VoteRecord | None:
    """Return the vote that the host currently publishes to its peers."""
    assert host.node.state.published is not None
    stance = host.node.state.published.hierarchies[0].stance
    assert stance is not None
    return stance.vote


def test_node_with_lost_state_withholds_vote_until_all_voters_report() -> None:
    host = Host(MAJORITY, machine="i-1")
    assert vote(host) is None
    host.advance_time(60_000)
    assert vote(host) is None
    (alarm,) = host.with_message("votes-forgotten")
    assert fields(alarm, "if-majority-is-lost")["command"] == "kage quorum force --nodes-are-off b"


def test_new_node_without_hierarchies_waits_for_all_voters_without_alarm() -> None:
    host = Host(replace(MAJORITY, hierarchies=()), machine="i-1")
    host.advance_time(60_000)
    assert not host.with_message("votes-forgotten")
    assert host.node.state.quorum.learning is not None


@pytest.mark.parametrize("machine", ["i-1", UNKNOWN_MACHINE])
def test_host_listed_as_replaced_rejoins_exactly_once(
    machine: str,
) -> None:
    def starts(replaced: tuple[NodeId, ...], disk: DurableState) -> tuple[bool, DurableState]:
        node = Node.starting(
            ME, replace(MAJORITY, replaced=replaced), disk, Instant(1), same_boot=False, machine=machine
        )
        return node.state.quorum.learning is not None, replace(disk, machine=node.state.machine)

    disk = DurableState(registers=(Register(hierarchy=DB, term=3),), machine=machine)
    assert starts((PEER,), disk) == (False, disk)
    learns, disk = starts((ME,), disk)
    assert learns
    assert starts((ME,), disk) == (False, disk)


def test_rejoined_node_votes_only_in_later_terms() -> None:
    host = Host(MAJORITY, machine="i-1")
    host.receive_peer_report(owner(7))
    host.advance_time(1_000)
    known = vote(host)
    assert known is None or known.term >= 7
    host.advance_time(5_000)
    assert vote(host) == VoteRecord(hierarchy=DB, term=7)
    assert not host.disk.learning


def test_state_from_another_host_requires_rejoin() -> None:
    first = Host(MAJORITY, machine="i-1")
    first.receive_peer_report(owner(7))
    first.advance_time(5_000)
    first.start_agent(same_boot=False)
    assert vote(first) is not None, "the same machine remembers"
    copy = Host(MAJORITY, machine="i-2", disk=first.disk)
    assert vote(copy) is None


def test_agent_restart_does_not_complete_rejoin() -> None:
    host = Host(MAJORITY, machine="i-1")
    host.disk = replace(host.disk, learning=True, registers=(Register(hierarchy=DB),))
    host.start_agent(same_boot=True)
    assert vote(host) is None


def test_rejoining_node_claims_nothing_from_earlier_vote() -> None:
    # This register came from the arbiter and may be outdated.
    known = Register(hierarchy=DB, term=1, owner=ME)
    forgotten = VoteRecord(hierarchy=DB, term=1, candidate=ME)
    disk = DurableState(learning=True, machine="i-1", registers=(known,), votes=(forgotten,))
    node = Node.starting(ME, MAJORITY, disk, Instant(1_000), same_boot=True, machine="i-1")
    assert node.state.quorum.seats[DB].claim is None


def test_state_without_host_id_from_first_release_is_trusted() -> None:
    disk = DurableState(
        registers=(Register(hierarchy=DB, term=3),), votes=(VoteRecord(hierarchy=DB, term=3),)
    )
    assert vote(Host(MAJORITY, machine="i-1", disk=disk)) == VoteRecord(hierarchy=DB, term=3)


def test_owner_is_off_completes_rejoin_without_absent_voter() -> None:
    host = Host(MAJORITY, machine="i-1")
    host.send_command(BringInService(hierarchy=DB, node=ME, owner_is_off=PEER))
    host.advance_time(5_000)
    assert vote(host) is not None


def test_new_cluster_with_renamed_node_creates_first_arbiter_record() -> None:
    world = World(cluster(quorum=Quorum.MAJORITY, arbiter=True))
    for name in (A, B):
        world.machines[name].id = f"i-{name}"
    world.machines[A].disk = DurableState(learning=True, voter_list=VoterList(number=0, mark="before-rename"))
    world.start(A)
    world.run(30_000)
    assert not any(world.arbiter.stores.values()), "a node cannot know alone that its voter list is current"
    world.start(B)
    assert world.run_until(lambda: world.in_service(GROUPWARE), within_ms=30_000)


def test_first_start_waits_for_absent_node_until_each_node_has_confirmation() -> None:
    nodes = (A, B, C)
    world = World(cluster(groupware(nodes=nodes), nodes=nodes, quorum=Quorum.MAJORITY))
    for name in nodes:
        world.machines[name].id = f"i-{name}"
    world.start(A, B)  # db-03 has never started.
    world.run(60_000)
    for node in (A, B):
        assert world.in_service(GROUPWARE) == []
        assert (
            ineligibility(world, node) == "the node has no stored state yet, and is waiting for db-03 to join"
        )
        world.command(node, BringInService(hierarchy=GROUPWARE, owner_is_off=C))
        world.run(10_000)
    assert world.in_service(GROUPWARE) != []


def test_clone_without_node_addresses_takes_nothing_over() -> None:
    host = Host(replace(CLUSTER, startup_grace_ms=10_000))
    host.handle_event(AddressChecked(Instant(host.now), own=False))
    host.advance_time(30_000)
    assert not host.runs
    (alarm,) = host.with_message("not-addressed")
    assert fields(alarm, "not-addressed") == {"node": "a"}
    host.handle_event(AddressChecked(Instant(host.now), own=True))
    host.advance_time(5_000)
    assert host.runs


def test_last_owner_with_new_disk_yields_to_in_sync_node() -> None:
    spec = with_resource(groupware(), FS, replicated=True)
    world = World(cluster(spec, quorum=Quorum.MAJORITY, arbiter=True))
    register = Register(hierarchy=GROUPWARE, term=5, revision=9, owner=A, in_sync=(B,))
    vote_for_a = VoteRecord(hierarchy=GROUPWARE, term=5, candidate=A)
    world.machines[B].disk = DurableState(registers=(register,), votes=(vote_for_a,))
    world.machines[A].disk = DurableState(learning=True)
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=60_000)
    assert world.node(B).context.authority.register(GROUPWARE).in_sync == (B,)


def test_partitioned_owner_with_lost_state_self_fences_before_takeover() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    world.crash(A)
    world.machines[A].disk, world.machines[A].disk_boot = DurableState(learning=True), 0
    world.network.partition(A, B)
    world.start(A)
    # The checkers verify that it never runs on both nodes.
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=60_000)


def test_clone_of_owner_starts_nothing() -> None:
    owner = Host()
    copy = Host(disk=owner.disk, starts=False)
    copy.start_agent(same_boot=True, addressed=False)
    copy.advance_time(30_000)
    assert owner.runs
    assert not copy.runs


def test_node_that_awaits_only_the_arbiter_does_not_advise_confirming_it_off() -> None:
    world = World(cluster(quorum=Quorum.MAJORITY, arbiter=True))
    world.machines[B].id = "i-2"
    world.arbiter.away = True
    world.start()
    world.run(5_000)
    assert ineligibility(world, B).endswith("so it must first hear from the arbiter")


def test_node_that_lost_its_state_in_established_cluster_suggests_owner_is_off() -> None:
    nodes = (A, B, C)
    world = World(cluster(groupware(nodes=nodes), nodes=nodes, quorum=Quorum.MAJORITY))
    world.machines[B].disk = DurableState(registers=(Register(hierarchy=GROUPWARE, term=5, revision=9),))
    world.machines[A].disk = DurableState(learning=True)
    world.start(A, B)
    world.run(60_000)
    assert ineligibility(world, A).endswith("run on db-01: kage start groupware --owner-is-off db-03")
