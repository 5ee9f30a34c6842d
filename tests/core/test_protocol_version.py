"""A cluster is upgraded node by node, and put back, while agents of both versions understand each other."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from agent.core.enums import Phase, Reason
from agent.core.ids import NodeId, RequestId
from agent.core.messages import BringInService, Forward, HierarchyReport, Register, Report, TakeOutOfService
from agent.core.protocol_version import (
    FIELDS,
    FIRST,
    KINDS,
    NEWEST,
    WORDS,
    Word,
    said_in,
    said_to,
    understood,
)
from tests.core.reference import GROUPWARE, A, B, C, bring, cluster, take_out
from tests.simulated.world import World


@dataclass(frozen=True)
class Patience:
    """What a later command may hold."""

    most_ms: int = 5_000


@pytest.fixture(autouse=True)
def later_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if the first release had no word for what runs, and none for a wait."""
    monkeypatch.setitem(WORDS, Phase.RUNNING, Word(since=NEWEST, before=Phase.STARTING))
    monkeypatch.setitem(WORDS, Reason.VOTES, Word(since=NEWEST, before=None))


def begun(older: tuple[NodeId, ...], nodes: tuple[NodeId, ...] = (A, B)) -> World:
    """A runs the hierarchy; on some nodes the first release is installed."""
    world = World(cluster(nodes=nodes))
    for name in older:
        world.machines[name].speaks = FIRST
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    return world


def install(world: World, node: NodeId, speaks: int) -> None:
    """Another version in the place of the one that runs there; applications go on."""
    world.stop(node)
    world.run(3_000)
    world.machines[node].speaks = speaks
    world.start(node)
    world.run(1_000)


def said(world: World, node: NodeId) -> Phase:
    """How that node tells of the hierarchy."""
    published = world.node(node).state.published
    assert published is not None
    return published.hierarchies[0].phase


def test_a_later_word_is_said_once_every_node_knows_it_and_no_longer() -> None:
    world = begun(older=(B, C), nodes=(A, B, C))
    assert said(world, A) is Phase.STARTING
    install(world, B, NEWEST)
    assert said(world, A) is Phase.STARTING
    install(world, C, NEWEST)
    assert said(world, A) is Phase.RUNNING
    install(world, B, FIRST)
    assert said(world, A) is Phase.STARTING
    assert world.in_service(GROUPWARE) == [A]


def test_a_node_that_is_down_counts_by_what_it_last_spoke_also_for_an_agent_that_restarts_meanwhile() -> None:
    for speaks, phase in ((FIRST, Phase.STARTING), (NEWEST, Phase.RUNNING)):
        world = begun(older=(B,) if speaks == FIRST else ())
        world.power_off(B)
        world.run(5_000)
        assert said(world, A) is phase
        install(world, A, NEWEST)
        assert said(world, A) is phase


def test_a_node_that_was_never_heard_counts_as_one_of_the_first_release() -> None:
    world = World(cluster())
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    assert said(world, A) is Phase.STARTING
    world.start(B)
    world.run(1_000)
    assert said(world, A) is Phase.RUNNING


def test_a_command_that_its_node_does_not_know_is_refused_with_that_nodes_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(KINDS, TakeOutOfService, NEWEST)
    world = begun(older=(A,))
    refused = world.answers[world.command(B, take_out())]
    assert not refused.accepted
    assert refused.text.startswith("only db-01 can do this, and its agent is an older version")
    moved = world.command(B, bring(B))
    world.run(3_000)
    assert world.answers[moved].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_a_later_field_is_said_as_its_default_and_a_register_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FIELDS, (HierarchyReport, "why_not"), NEWEST)
    monkeypatch.setitem(FIELDS, (Register, "owner"), NEWEST)
    register = Register(hierarchy=GROUPWARE, owner=A)
    newer = HierarchyReport(
        register=register, phase=Phase.RUNNING, probed=True, eligible=False, why_not="no disk"
    )
    older = HierarchyReport(register=register, phase=Phase.STARTING, probed=True, eligible=False)
    assert said_in(FIRST, Report(revision=7, hierarchies=(newer,))) == Report(
        revision=7, hierarchies=(older,)
    )
    assert said_in(FIRST, older) is older
    assert said_in(NEWEST, newer) is newer


def test_a_command_is_said_whole_or_not_at_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FIELDS, (BringInService, "node"), NEWEST)
    anywhere, there = (Forward(request=RequestId("r1"), command=bring(node)) for node in (None, B))
    assert said_to(FIRST, anywhere) is anywhere
    assert said_to(FIRST, there) is None
    assert said_to(NEWEST, there) is there


def test_a_later_field_that_says_what_its_default_does_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FIELDS, (Patience, "most_ms"), NEWEST)
    patience = Patience(most_ms=int("5000"))  # equal, and another object, as one that came by the API
    assert said_in(FIRST, patience) is patience


def test_an_unknown_word_is_heard_as_what_moves_no_service() -> None:
    says = {"phase": "dancing", "waits_for": "music", "why_not": "dancing", "resources": [{"state": "ISP"}]}
    heard = {"phase": "probing", "waits_for": None, "why_not": "dancing", "resources": [{"state": "ISP"}]}
    assert understood(says) == heard
