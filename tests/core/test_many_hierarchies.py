"""Tests that a node's work follows what has changed, and that overload costs no lease."""

from collections import Counter
from dataclasses import replace

import pytest

from agent.core.authority import election
from agent.core.authority import owner as owner_role
from agent.core.authority.arbiter_vote import RETRY_MS
from agent.core.authority.standing_grants import StandingGrants
from agent.core.authority.state import Stage
from agent.core.effects import Effect, Kind, Persist, Publish, Send
from agent.core.enums import Quorum
from agent.core.events import Batch, Event, HeartbeatHeard, Persisted, ReportHeard, Stopping, Tick
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, PathId, Tag, later
from agent.core.incremental.batching import MAX_EVENTS, Batcher
from agent.core.messages import BringInService, Report, TakeOutOfService, VoteRequest, VoteState
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from agent.core.node import Node
from agent.core.policy.ownership import takeover
from agent.storage.journal_codec import decode_entry, encode_entry
from tests.simulated.machine import Agent, Machine
from tests.simulated.ownership import OwnershipChecker
from tests.simulated.rule import Checker
from tests.simulated.setting import Setting
from tests.simulated.world import World

pytestmark = pytest.mark.slow

NODES = A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
PATH, FIRST = PathId("eth0"), HierarchyId("h0")


class Recorder(Checker):
    """Records each step's effects, and the highest number of concurrent campaigns."""

    def __init__(self) -> None:
        self.steps, self.campaigns = list[list[Effect]](), 0

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        self.steps.append(effects)
        claims = [state.claim for state in agent.node.state.quorum.seats.values() if state.claim]
        self.campaigns = max(self.campaigns, sum(claim.stage is not Stage.OWNING for claim in claims))


def started(
    count: int, setting: Setting | None = None, nodes: tuple[NodeId, ...] = NODES
) -> tuple[World, Recorder]:
    hierarchies = tuple(
        Hierarchy(name=HierarchyId(f"h{i}"), resources=(Resource(tag=Tag(f"r{i}"), kit="k"),), nodes=nodes)
        for i in range(count)
    )
    cluster = Cluster(
        name="many",
        nodes=nodes,
        arbiter=len(nodes) == 2,
        alone_ms=0,
        paths=(CommPath(name=PATH, priority=1),),
        hierarchies=hierarchies,
        quorum=Quorum.MAJORITY,
        heartbeat=Heartbeat(interval_ms=250, dead_after_ms=2_000),
    )
    recorder = Recorder()
    world = World(cluster, setting, checkers=(OwnershipChecker, lambda _world: recorder))
    world.start()
    assert runs_all(world, A)
    return world, recorder


def runs_all(world: World, node: NodeId) -> bool:
    specs = world.cluster.hierarchies
    return world.run_until(lambda: all(world.in_service(spec.name) == [node] for spec in specs), 30_000)


def test_failover_evaluates_each_hierarchy_equally_often_at_any_size(monkeypatch: pytest.MonkeyPatch) -> None:
    evaluate, calls = Node._reconcile_hierarchy, Counter[int]()

    def counted(node: Node, name: HierarchyId, at: Instant) -> list[Effect]:
        calls[len(node.context.machines)] += 1
        return evaluate(node, name, at)

    monkeypatch.setattr(Node, "_reconcile_hierarchy", counted)
    for count in (4, 16):
        world, recorder = started(count)
        world.power_off(A)
        assert runs_all(world, B)
        for kind in (Persist, Publish):
            assert max(sum(isinstance(effect, kind) for effect in step) for step in recorder.steps) == 1
    assert calls[16] / 16 < 1.5 * calls[4] / 4


def test_queued_campaigns_on_slow_disks_need_one_election_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "MAX_CAMPAIGNS", 2)
    world, recorder = started(10, Setting(persist_ms=200, batch_ms=40))
    world.power_off(A)
    assert runs_all(world, B)
    assert recorder.campaigns == 2
    assert sum(notice.kind is Kind.OWNERSHIP_SOUGHT for _, _, notice in world.raw_notices) == 20


def test_renewals_at_slow_arbiter_starve_no_campaign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "MAX_CAMPAIGNS", 2)
    world, recorder = started(8, nodes=(A, B))
    world.run(3_000)
    world.arbiter.min_latency_ms, world.arbiter.max_extra_latency_ms = 150, 30
    world.power_off(A)
    assert runs_all(world, B)
    assert recorder.campaigns == 2


def test_polling_of_slow_arbiter_starves_no_campaign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "MAX_CAMPAIGNS", 2)
    (world, _), last = started(3, nodes=(A, B)), HierarchyId("h2")
    world.command(A, TakeOutOfService(hierarchy=last))
    world.run(3_000)
    world.arbiter.min_latency_ms, world.arbiter.max_extra_latency_ms = 150, 30
    world.network.partition(A, B)
    world.run(8_000)
    world.command(B, BringInService(hierarchy=last, node=B))
    assert world.run_until(lambda: world.in_service(last) == [B], 5_000)


def test_last_paced_renewal_has_time_for_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner_role, "ARBITER_SLOTS", 1)
    world, _ = started(7, nodes=(A, B))  # These need as many rounds as 100 hierarchies do with 16 slots.
    world.run(3_000)
    world.power_off(B)
    node = world.node(A)
    request = node.state.quorum.seats[FIRST].arbiter
    assert world.run_until(lambda: request.asked_term > 0, 2_000)
    queued_ms, timeout_ms = 6 * 2_000 // 32, 2_000 // 3
    retry_at = request.asked_at + queued_ms + timeout_ms + RETRY_MS
    assert node.context.may_act_until(FIRST, request.asked_at) - retry_at >= 100


def test_turns_grow_with_the_number_of_hierarchies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "MAX_CAMPAIGNS", 1)
    node = started(2)[0].node(B)
    assert takeover._placement_view(node.context, FIRST, node.state.stepped_at).turn_delay_ms == 4_000


def test_vote_requests_to_slow_voter_back_off() -> None:
    _, recorder = started(1, Setting(persist_ms=400))
    sent = [effect for step in recorder.steps for effect in step if isinstance(effect, Send)]
    assert 1 < sum(effect.to == B and isinstance(effect.message, VoteRequest) for effect in sent) <= 8


def owner_and_voter_report() -> tuple[Node, Report]:
    world, _ = started(1)
    world.run(1_000)
    report = world.node(A).state.peers[B].report
    assert report is not None
    return world.node(A), report


@pytest.mark.parametrize("lead", [-2, 2])
def test_lease_is_renewed_while_reports_never_match_heartbeats(lead: int) -> None:
    owner, report = owner_and_voter_report()
    peer = owner.state.peers[B]
    for revision in range(report.revision + 1, report.revision + 30):
        at = later(owner.state.stepped_at, 250)
        owner.step(HeartbeatHeard(at, B, PATH, peer.incarnation, at, revision + lead, peer.vocabulary))
        owner.step(ReportHeard(at, B, peer.incarnation, replace(report, revision=revision)))
        assert owner.context.may_act_until(FIRST, at) > at


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_heartbeat_without_its_report_renews_only_standing_grant(is_withdrawn: bool) -> None:
    owner, report = owner_and_voter_report()
    (part,), grants, peer = report.hierarchies, StandingGrants(), owner.state.peers[B]
    changed = replace(part, stance=VoteState()) if is_withdrawn else replace(part, eligible=False)
    newer = replace(report, revision=report.revision + 1, hierarchies=(changed,))
    grants.update(report)
    grants.update(newer)
    at, before = later(owner.state.stepped_at, 250), owner.context.authority.safe_until(FIRST)
    owner.step(
        HeartbeatHeard(at, B, PATH, peer.incarnation, at, newer.revision, grants_since=grants.since(A))
    )
    assert (owner.context.authority.safe_until(FIRST) == before) is is_withdrawn


WRITTEN = Persisted(Instant(1), 1)


def waiting_batcher() -> Batcher:
    batcher = Batcher()
    assert batcher.submit(WRITTEN, FOREVER) == [WRITTEN]
    batcher.after_step(WRITTEN, [], Instant(1), duration_ms=40)
    assert batcher.submit(WRITTEN, FOREVER) == []
    return batcher


def test_heartbeat_overtakes_waiting_events_unless_deadline_has_passed() -> None:
    batcher, heartbeat = waiting_batcher(), HeartbeatHeard(Instant(5), B, PATH, 1, None)
    assert batcher.submit(heartbeat, FOREVER) == [heartbeat]
    (batch,) = batcher.submit(heartbeat, Instant(5))
    assert batch == Batch(Instant(5), (heartbeat, WRITTEN))
    assert decode_entry(encode_entry(batch, [])) == (batch, 0)


def test_batch_ends_with_its_window_another_event_or_its_size() -> None:
    end = waiting_batcher().due_at
    assert end == 41
    assert waiting_batcher().submit(Tick(end), FOREVER) == [Batch(end, (WRITTEN,))]
    assert waiting_batcher().submit(Stopping(Instant(1)), FOREVER) == [WRITTEN, Stopping(Instant(1))]
    batcher = waiting_batcher()
    assert sum(len(batcher.submit(WRITTEN, FOREVER)) for _ in range(MAX_EVENTS)) == 1
