"""Tests that a kit's change of the in-sync set returns only once committed, and fails promptly on a
non-owner.
"""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.core.enums import Holds, PeerStanding
from agent.core.ids import NodeId, Tag
from agent.core.messages import BringInService, ReplicaReport, TakeOutOfService
from agent.core.model import Resource
from agent.daemon.agent import Agent
from agent.executor.replicas import InSyncSets
from agent.storage.state import Store, StoreError
from recovery_kits.contract import NotAgreed
from recovery_kits.generic import GenericKit
from tests.simulation.directed import CANDIDATE, GRANT_MS, OWNER, SERVICE, VOTER, Scenario
from tests.support.in_process_agent import ME, NAME, PEER, make_agent, notices_of_kind, running
from tests.support.waiting import ends_when_cancelled, on_loop, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mark the generic kit as replicated, and let it start without an in-sync replica."""
    monkeypatch.setattr(GenericKit, "replicated", True)
    monkeypatch.setattr(
        "agent.core.policy.ownership.eligibility.replica_defect", lambda _context, _name: None
    )


def resource(agent: Agent) -> Resource:
    return agent.config.cluster.hierarchies[0].resources[0]


@on_loop
async def test_committed_in_sync_set_is_in_register_and_on_disk(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    copies = agent._agreements.for_resource(NAME, resource(agent).tag)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        await copies.agree({ME, PEER})
        assert copies.in_sync() == tuple(agent.config.cluster.hierarchies[0].nodes)
        await copies.agree({ME})
        assert copies.in_sync() == (ME,)
    kept = await Store(agent.state_dir / "state.db", agent.version).load()
    assert kept.durable.registers[0].in_sync == (ME,)


@on_loop
async def test_commit_waits_while_state_store_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = await make_agent(tmp_path)
    copies = agent._agreements.for_resource(NAME, resource(agent).tag)
    save = agent._store.save

    async def fail(*_: object) -> None:
        raise StoreError("state.db: database or disk is full")

    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        await copies.agree({ME, PEER})
        monkeypatch.setattr(agent._store, "save", fail)
        asked = asyncio.create_task(copies.agree({ME}))
        await until(lambda: notices_of_kind(agent, "store-failed"))
        assert not asked.done()
        monkeypatch.setattr(agent._store, "save", save)
        await asked
        assert copies.in_sync() == (ME,)


@on_loop
async def test_commit_on_non_owner_raises_not_agreed(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    copies = agent._agreements.for_resource(NAME, resource(agent).tag)
    with pytest.raises(NotAgreed):
        await copies.agree({ME})  # The core has not run a step yet.
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        await agent.command(TakeOutOfService(hierarchy=NAME))
        await until(lambda: notices_of_kind(agent, "out-of-service"))
        with pytest.raises(NotAgreed, match=f"this node does not own the hierarchy {NAME}"):
            await copies.agree({ME, NodeId("elsewhere")})


@pytest.mark.parametrize("turns", range(6))
@on_loop
async def test_commit_can_be_cancelled_during_core_step(turns: int) -> None:
    """A kit cancels its request when it has a newer in-sync set, which must not wait for the old request."""
    scene = Scenario()
    node_context = scene.node(OWNER).context
    agreements = InSyncSets(lambda _: None, lambda: scene.machines[OWNER].clock(scene.now))
    agreements.after_step(node_context)
    asked = asyncio.create_task(agreements.commit(SERVICE, Tag("data"), (NodeId("elsewhere"),)))
    await asyncio.sleep(0.01)
    assert not asked.done()
    agreements.after_step(node_context)
    assert await ends_when_cancelled(asked, after_turns=turns)


def is_going_down(scene: Scenario) -> bool:
    """Let the cluster settle, and return whether the owner's kit expects the candidate's host to vanish."""
    scene.run(GRANT_MS)
    agreements = InSyncSets(lambda _: None, lambda: scene.machines[OWNER].clock(scene.now))
    agreements.after_step(scene.node(OWNER).context)
    return agreements.for_resource(SERVICE, Tag("data")).is_going_down(CANDIDATE)


def test_peer_is_going_down_only_between_its_announced_stop_and_its_next_start() -> None:
    scene = Scenario()
    scene.depart(CANDIDATE)
    assert not is_going_down(scene)
    scene.stop(CANDIDATE)
    assert is_going_down(scene)
    scene.start(CANDIDATE)
    assert not is_going_down(scene)


def test_peer_whose_agent_merely_stops_is_not_going_down() -> None:
    scene = Scenario()
    scene.stop(CANDIDATE)
    assert not is_going_down(scene)


def test_peer_is_not_going_down_for_owner_without_majority() -> None:
    scene = Scenario()
    scene.depart(CANDIDATE)
    scene.stop(CANDIDATE)
    assert is_going_down(scene)
    scene.stop(VOTER)
    assert not is_going_down(scene)


def awaited_by_candidate(scene: Scenario) -> tuple[str, ...]:
    """Return the peers for which the candidate's kit may wait now."""
    agreements = InSyncSets(lambda _: None, lambda: scene.machines[CANDIDATE].clock(scene.now))
    agreements.after_step(scene.node(CANDIDATE).context)
    return agreements.for_resource(SERVICE, Tag("data")).awaited()


@pytest.mark.parametrize(("holds", "is_awaited"), [(Holds.WHOLE, True), (Holds.UNREADABLE, False)])
def test_former_owner_is_awaited_in_switchover_if_its_disk_is_usable(
    monkeypatch: pytest.MonkeyPatch, holds: Holds, is_awaited: bool
) -> None:
    scene = Scenario()
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    report = SimpleNamespace(copies=[ReplicaReport(tag=Tag("data"), holds=holds)])
    monkeypatch.setattr("agent.core.context.NodeContext.peer_report", lambda *_: report)
    assert (OWNER in awaited_by_candidate(scene)) is is_awaited


def test_no_peer_is_awaited_in_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scenario()
    scene.power_off(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    monkeypatch.setattr("agent.core.context.NodeContext.peer_status", lambda *_: PeerStanding.ALIVE)
    assert awaited_by_candidate(scene) == ()
