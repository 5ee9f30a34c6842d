"""Tests for the quorum parts of the status: votes, grants, the arbiter, and the reasons why a takeover
waits.
"""

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from agent.api.reports import ArbiterView, AuthorityView, VoteView, WaitView
from agent.api.reports.status import QuorumView
from agent.arbiters.cluster_identity import ClusterFingerprint, NameCollision, cluster_fingerprint
from agent.core.authority.election import ARBITER
from agent.core.effects import DurableState, Kind, Notice, Severity
from agent.core.enums import Fencing, Quorum
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import ArbiterRecord, Confirm, Register
from agent.core.model import Confirmation, VoterList
from agent.core.node import Node
from agent.core.policy.vote_count import OUTDATED_VOTER_LIST, count_votes
from agent.daemon.agent import Agent
from agent.daemon.composition import build_backend, build_services
from agent.daemon.main import build_reloader
from agent.health.quorum_loss import count_voters, force_command
from agent.i18n import in_english
from agent.readiness.checker import NO_ARBITER
from agent.server.views.quorum import (
    arbiter_view,
    authority_view,
    describe_votes,
    forecast_change,
    takeover_quorum_problem,
    wait_view,
)
from agent.system.clock import boottime_ms
from tests.api.example_reports import peer, status
from tests.core.reference import GROUPWARE, A, B, C, cluster, groupware, running
from tests.simulated.world import World
from tests.support.in_process_agent import ME, NAME, make_agent, make_backend, read_config, write_config
from tests.support.messages import english, shows
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
THREE_VOTERS = {"quorum": Quorum.MAJORITY, "nodes": (A, B, C), "witnesses": (C,)}
CONFIRMATION = Confirmation(within_ms=MINUTE_MS, default=True)


def authority_on(world: World, node: NodeId) -> AuthorityView:
    view = authority_view(world.node(node), GROUPWARE, world.machines[node].clock(world.now))
    assert view is not None
    return view


def wait_seen_from(world: World, seen_from: NodeId, waiter: NodeId) -> WaitView | None:
    node = world.node(seen_from)
    reports = (
        node.state.published.hierarchies
        if waiter == seen_from and node.state.published is not None
        else [node.context.peer_report(waiter, GROUPWARE)]
    )
    spec = node.state.cluster.hierarchy(GROUPWARE)
    return wait_view(node, spec, waiter, report=reports[0], at=world.machines[seen_from].clock(world.now))


def test_authority_view_shows_grants_only_on_owner() -> None:
    world = running(groupware(nodes=(A, B)), **THREE_VOTERS)
    dead_after_ms = world.cluster.heartbeat.dead_after_ms
    view = authority_on(world, A)
    assert view.standing == "held"
    assert view.left_ms is not None
    assert 0 < view.left_ms <= dead_after_ms
    assert {voter: vote.candidate for voter, vote in view.votes.items()} == {A: A, B: A, C: A}
    assert view.votes[A].left_ms is None, "nobody grants itself"
    assert all(0 < (view.votes[peer].left_ms or 0) <= dead_after_ms for peer in (B, C))
    standby = authority_on(world, B)
    assert (standby.standing, standby.left_ms) == ("none", None)
    assert {vote.candidate for vote in standby.votes.values()} == {A}
    assert all(vote.left_ms is None for vote in standby.votes.values())


def test_authority_view_is_none_without_quorum() -> None:
    world = running()
    assert authority_view(world.node(A), GROUPWARE, world.machines[A].clock(world.now)) is None


def warning(node: Node) -> str:
    count = count_votes(node.context, node.state.stepped_at)
    return in_english(describe_votes(count, node.state.me, is_pinned=False, is_owner=True) or "")


def test_standby_lacks_quorum_for_takeover_while_witness_is_leaving() -> None:
    world = running(groupware(nodes=(A, B)), quorum=Quorum.MAJORITY, nodes=(A, B, C))
    node = world.node(A)
    assert takeover_quorum_problem(node, GROUPWARE, B, node.state.stepped_at) == ""
    world.depart(C)
    world.run(1_000)
    assert takeover_quorum_problem(node, GROUPWARE, B, node.state.stepped_at) == (
        "1 of 3 votes would remain (missing: db-01, db-03 is leaving), and quorum needs 2"
    )


def test_adding_third_node_beside_arbiter_reports_lower_tolerance_and_needs_every_vote() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    node = world.node(A)
    after = replace(world.cluster, nodes=(A, B, C), voters_mark="abc")
    assert forecast_change(node, world.cluster, node.state.stepped_at) == ((), "")
    forecast = forecast_change(node, after, node.state.stepped_at)
    assert forecast.remarks == [
        "Quorum changes from 2 of 3 votes to 3 of 4. The cluster can then lose 1 of them, as before.",
        (
            "Fault tolerance decreases: services need at least 2 running "
            "nodes instead of 1, even with the arbiter."
        ),
        (
            "Afterwards, the loss of one more vote would cost quorum: 3 of 4 votes would remain "
            "(missing: db-03 has yet to join), and quorum needs 3."
        ),
    ]
    assert not forecast.quorum_loss
    world.arbiter.away = True
    world.run(60_000)
    assert "2 of 4 votes would remain" in forecast_change(node, after, node.state.stepped_at).quorum_loss


def test_quorum_warning_appears_when_no_spare_vote_remains() -> None:
    world = running(groupware(nodes=(A, B)), **THREE_VOTERS)
    assert warning(world.node(A)) == ""
    world.power_off(B)
    world.run(5_000)
    node = world.node(A)
    assert warning(node) == (
        "2 of 3 votes are available (missing: db-02): if one more vote is lost, services on db-01 must stop"
    )
    alone = Node.starting(
        A,
        cluster(nodes=(A, B, C), quorum=Quorum.MAJORITY, arbiter=True),
        DurableState(),
        Instant(1),
        same_boot=True,
    )
    assert warning(alone) == (
        "1 of 4 votes are available (missing: the arbiter, db-02, db-03): services "
        "on db-01 must stop as soon as their leases expire"
    )
    assert warning(running().node(A)) == "", "nobody votes"


def test_fencing_error_is_shown_locally_and_target_on_all_nodes() -> None:
    world = running(groupware(nodes=(A, B)), fencing=Fencing.REQUIRED, **THREE_VOTERS)
    assert wait_seen_from(world, A, A) is None
    world.script.fence_works = False
    world.power_off(A)
    world.run(MINUTE_MS // 2)
    here, there = wait_seen_from(world, B, B), wait_seen_from(world, C, B)
    assert here is not None
    assert (here.reason, here.lost) == ("fencing", [A])
    assert here.why
    assert there == WaitView(reason="fencing", lost=[A])


def test_fencing_wait_names_owner_without_quorum() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    found = wait_seen_from(world, B, B)
    assert found is not None
    assert (found.reason, found.lost) == ("fencing", [A])


def test_fencing_wait_lists_all_unfenced_absent_nodes_at_cold_start() -> None:
    world = World(cluster(fencing=Fencing.REQUIRED, startup_grace_ms=5_000, nodes=(A, B, C)))
    world.script.fence_works = False
    world.start(B)
    world.run(10_000)
    found = wait_seen_from(world, B, B)
    assert found is not None
    assert found.lost == [A, C]
    world.node(B).state.fences[A].evidence = "off"
    found = wait_seen_from(world, B, B)
    assert found is not None
    assert found.lost == [C]


def test_confirmation_wait_shows_deadline_and_operator_response() -> None:
    world = running(replace(groupware(nodes=(A, B)), confirm=CONFIRMATION), **THREE_VOTERS)
    world.power_off(A)
    world.run(10_000)
    here, there = wait_seen_from(world, B, B), wait_seen_from(world, C, B)
    assert here is not None
    assert (here.reason, here.lost, here.answered, here.default) == ("confirming", [A], None, True)
    assert here.default_time is not None
    assert 0 < here.default_time - time.time() < MINUTE_MS / 1_000
    assert there == WaitView(reason="confirming", lost=[A])
    world.command(C, Confirm(hierarchy=GROUPWARE, take=False))
    world.run(1_000)
    here = wait_seen_from(world, B, B)
    assert here is not None
    assert here.answered is False


def test_isolated_node_reports_isolation_as_wait_reason() -> None:
    world = running(groupware(nodes=(A, B)), isolation_check=True, **THREE_VOTERS)
    world.reached[B] = 1
    world.power_off(A)
    world.run(10_000)
    assert wait_seen_from(world, B, B) == WaitView(reason="isolated")


# The following tests use an agent that has an arbiter. The agent is not started, so it makes no AWS calls.


@pytest.fixture
def agent(tmp_path: Path) -> Agent:
    path = write_config(tmp_path)
    text = path.read_text().replace('quorum = "none"', 'quorum = "majority"')
    path.write_text(text + '[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\nregion = "ap-northeast-1"\n')
    return asyncio.run(make_agent(tmp_path, read_config(path)))


def test_arbiter_error_is_reported_with_start_time(agent: Agent) -> None:
    facade, seat = make_backend(agent).reports, agent.node.state.quorum.seats[NAME]
    assert facade.status().arbiter == ArbiterView(kind="dynamodb", needed=True)
    assert any("missing: the arbiter" in each for each in facade.status().warnings), (
        "it has not responded yet"
    )
    seat.arbiter.read = True
    assert not any("arbiter" in each for each in facade.status().warnings)

    seat.arbiter.trouble = "AccessDenied"
    found = facade.status()
    assert found.arbiter == ArbiterView(kind="dynamodb", trouble="AccessDenied", needed=True)
    assert "the arbiter is unavailable: AccessDenied" in found.warnings

    kind, severity = Kind.ARBITER_TROUBLE, Severity.ALARM
    for text in ("older", "newest"):
        agent.notices.add(Notice(at=boottime_ms(), kind=kind, severity=severity, text=text, hierarchy=NAME))
    newest = agent.notices.newest(1)[0].time
    found = facade.status()
    assert found.arbiter == ArbiterView(
        kind="dynamodb", trouble="AccessDenied", since_time=newest, needed=True
    )
    assert any(each.startswith("the arbiter is unavailable (since ") for each in found.warnings)


def test_arbiter_without_hierarchies_counts_only_after_it_has_responded(agent: Agent) -> None:
    agent.node.state.cluster = replace(agent.node.state.cluster, hierarchies=())
    counts = []
    for has_responded in (False, True):
        view = arbiter_view(agent, agent.node, Mock(last_error="", has_responded=has_responded))
        report = structs.replace(status(None, peer("lost", "dead", [])), quorum="majority", arbiter=view)
        counts.append(count_voters(report))
        assert not force_command(report)
    assert counts == [QuorumView(voters=3, reachable=count, needed=2) for count in (1, 2)]


def test_standby_without_arbiter_is_not_ready_and_raises_no_extra_alarm(agent: Agent) -> None:
    agent.node.state.quorum.seats[NAME].arbiter.trouble = "AccessDenied"
    (look,) = asyncio.run(agent.readiness.check())
    assert NO_ARBITER in look.shortfalls
    assert not [each for each in agent.notices.all() if "arbiter" in each.notice.text]


def test_arbiter_with_newer_voter_list_counts_as_missing_vote(agent: Agent) -> None:
    """This happens on a node that was removed from the cluster, or whose configuration comes from an old
    backup.
    """
    newer = VoterList(number=2, mark="0123456789ab")
    record = ArbiterRecord(register=Register(hierarchy=NAME), term=4, candidate=ME, voter_list=newer)
    agent.node.state.quorum.seats[NAME].arbiter.record = record
    agent.node.state.quorum.learning = None
    warnings = make_backend(agent).reports.status().warnings
    assert f"the arbiter is unavailable: {OUTDATED_VOTER_LIST}" in warnings
    assert any(each.startswith("1 of 3 votes are available (missing: the arbiter, b)") for each in warnings)


def test_authority_view_includes_arbiter_vote(agent: Agent) -> None:
    record = ArbiterRecord(register=Register(hierarchy=NAME), term=4, candidate=NodeId("b"))
    agent.node.state.quorum.seats[NAME].arbiter.record = record
    view = authority_view(agent.node, HierarchyId(NAME), boottime_ms())
    assert view is not None
    assert view.votes[ARBITER] == VoteView(candidate="b", term=4)


def test_missing_self_fence_timer_is_status_warning(agent: Agent) -> None:
    agent.self_fence_timers._report("watchdog", "no such device")
    warnings = make_backend(agent).reports.status().warnings
    assert any(shows(warning, "unguarded", what="watchdog", why="no such device") for warning in warnings)


def test_arbiter_outage_degrades_a_cluster_without_hierarchies() -> None:
    async def scenario(virtual: VirtualCluster) -> None:
        virtual.arbiter.is_down = True
        await virtual.start(cluster_toml("ab", hierarchies={}))
        await asyncio.sleep(15)
        printed = (await virtual["a"].kage("status")).stdout
        assert printed.startswith("Degraded: ")
        assert "Health: degraded" in printed
        assert english("advice.reach-arbiter", node="a") in printed
        virtual.arbiter.is_down = False
        await asyncio.sleep(15)
        assert "arbiter is unavailable" not in (await virtual["a"].kage("status")).stdout

    simulate(scenario)


def test_cluster_name_collision_is_first_warning(agent: Agent) -> None:
    services = build_services(agent, build_reloader(agent))
    facade, mine = (
        build_backend(agent, services).reports,
        cluster_fingerprint(agent.config, agent.keyring.ids),
    )
    its = ClusterFingerprint(("0badc0de",), {"app-1": ("10.9.0.1",)})
    agent.conditions.set(
        Kind.UNGUARDED, "cluster name", NameCollision("shop", mine, its, is_running=True).warning
    )
    assert shows(facade.status().warnings[0], "namesake-runs", name="shop")
    assert "app-1 (10.9.0.1)" in facade.status().warnings[0]
