"""Tests of protocol version negotiation and message downgrading during rolling upgrades and rollbacks."""

from dataclasses import dataclass

import pytest

from agent.core.enums import Phase, Reason
from agent.core.ids import NodeId, RequestId
from agent.core.messages import BringInService, Forward, HierarchyReport, Register, Report, TakeOutOfService
from agent.core.protocol_version import (
    CURRENT_VERSION,
    NEW_ENUM_MEMBERS,
    NEW_FIELDS,
    NEW_MESSAGE_TYPES,
    OLDEST_SUPPORTED_VERSION,
    NewEnumMember,
    downgrade,
    downgrade_message,
    replace_unknown_values,
)
from tests.core.reference import GROUPWARE, A, B, C, bring_in_service, cluster, take_out_of_service
from tests.simulated.world import World


@dataclass(frozen=True)
class FutureOptions:
    """An example of a value that a command of a later release could contain."""

    max_ms: int = 5_000


@pytest.fixture(autouse=True)
def later_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that `Phase.RUNNING` and `Reason.VOTES` were added after the previous release."""
    monkeypatch.setitem(
        NEW_ENUM_MEMBERS, Phase.RUNNING, NewEnumMember(since=CURRENT_VERSION, fallback=Phase.STARTING)
    )
    monkeypatch.setitem(NEW_ENUM_MEMBERS, Reason.VOTES, NewEnumMember(since=CURRENT_VERSION, fallback=None))


def running_with_older(older: tuple[NodeId, ...], nodes: tuple[NodeId, ...] = (A, B)) -> World:
    """Return a cluster in service on db-01, in which the `older` nodes run the previous release."""
    world = World(cluster(nodes=nodes))
    for name in older:
        world.machines[name].protocol_version = OLDEST_SUPPORTED_VERSION
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    return world


def install(world: World, node: NodeId, version: int) -> None:
    """Restart the node's agent with another protocol version, leaving its resources running."""
    world.stop(node)
    world.run(3_000)
    world.machines[node].protocol_version = version
    world.start(node)
    world.run(1_000)


def published_phase(world: World, node: NodeId) -> Phase:
    """Return the phase of the hierarchy as the node publishes it to its peers."""
    published = world.node(node).state.published
    assert published is not None
    return published.hierarchies[0].phase


def test_new_enum_value_is_sent_only_while_all_nodes_support_it() -> None:
    world = running_with_older(older=(B, C), nodes=(A, B, C))
    assert published_phase(world, A) is Phase.STARTING
    install(world, B, CURRENT_VERSION)
    assert published_phase(world, A) is Phase.STARTING
    install(world, C, CURRENT_VERSION)
    assert published_phase(world, A) is Phase.RUNNING
    install(world, B, OLDEST_SUPPORTED_VERSION)
    assert published_phase(world, A) is Phase.STARTING
    assert world.in_service(GROUPWARE) == [A]


def test_last_version_of_offline_peer_applies_and_survives_restart() -> None:
    for speaks, phase in ((OLDEST_SUPPORTED_VERSION, Phase.STARTING), (CURRENT_VERSION, Phase.RUNNING)):
        world = running_with_older(older=(B,) if speaks == OLDEST_SUPPORTED_VERSION else ())
        world.power_off(B)
        world.run(5_000)
        assert published_phase(world, A) is phase
        install(world, A, CURRENT_VERSION)
        assert published_phase(world, A) is phase


def test_peer_never_seen_is_assumed_to_run_previous_release() -> None:
    world = World(cluster())
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    assert published_phase(world, A) is Phase.STARTING
    world.start(B)
    world.run(1_000)
    assert published_phase(world, A) is Phase.RUNNING


def test_command_unsupported_by_target_is_rejected_with_node_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(NEW_MESSAGE_TYPES, TakeOutOfService, CURRENT_VERSION)
    world = running_with_older(older=(A,))
    refused = world.answers[world.command(B, take_out_of_service())]
    assert not refused.accepted
    assert refused.text.startswith("this command must run on db-01, whose agent is too old")
    moved = world.command(B, bring_in_service(B))
    world.run(3_000)
    assert world.answers[moved].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_downgrade_resets_new_fields_but_keeps_register_intact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEW_FIELDS, (HierarchyReport, "why_not"), CURRENT_VERSION)
    monkeypatch.setitem(NEW_FIELDS, (Register, "owner"), CURRENT_VERSION)
    register = Register(hierarchy=GROUPWARE, owner=A)
    newer = HierarchyReport(
        register=register, phase=Phase.RUNNING, probed=True, eligible=False, why_not="no disk"
    )
    older = HierarchyReport(register=register, phase=Phase.STARTING, probed=True, eligible=False)
    assert downgrade(OLDEST_SUPPORTED_VERSION, Report(revision=7, hierarchies=(newer,))) == Report(
        revision=7, hierarchies=(older,)
    )
    assert downgrade(OLDEST_SUPPORTED_VERSION, older) is older
    assert downgrade(CURRENT_VERSION, newer) is newer


def test_command_using_new_field_is_not_sent_to_older_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEW_FIELDS, (BringInService, "node"), CURRENT_VERSION)
    anywhere, there = (Forward(request=RequestId("r1"), command=bring_in_service(node)) for node in (None, B))
    assert downgrade_message(OLDEST_SUPPORTED_VERSION, anywhere) is anywhere
    assert downgrade_message(OLDEST_SUPPORTED_VERSION, there) is None
    assert downgrade_message(CURRENT_VERSION, there) is there


def test_downgrade_keeps_object_whose_new_field_equals_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEW_FIELDS, (FutureOptions, "most_ms"), CURRENT_VERSION)
    # Equal to the default but a different object, like a value from the API.
    patience = FutureOptions(max_ms=int("5000"))
    assert downgrade(OLDEST_SUPPORTED_VERSION, patience) is patience


def test_unknown_enum_values_are_replaced_with_safe_fallbacks() -> None:
    says = {"phase": "dancing", "waits_for": "music", "why_not": "dancing", "resources": [{"state": "ISP"}]}
    heard = {"phase": "probing", "waits_for": None, "why_not": "dancing", "resources": [{"state": "ISP"}]}
    assert replace_unknown_values(says) == heard
