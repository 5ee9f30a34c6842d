"""Tests of the in-sync set, which decides whose replica may be used: kit reports, commits and operator
overrides.
"""

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum
from agent.core.messages import BringInService
from agent.core.policy.replicas import in_sync_set
from agent.core.state import Goal
from tests.core.queries import ineligibility, notices_of_kind, start_times
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, C, bring_in_service, cluster, take_out_of_service
from tests.core.replicated import (
    OTHER,
    in_sync,
    replicated,
    report_in_sync,
    running_mirror,
    trust_replica,
    uninitialized_mirror,
)
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World
from tests.support.messages import english, fields


def test_hierarchy_without_in_sync_replica_stays_down_with_reason() -> None:
    world = uninitialized_mirror()
    assert world.in_service(GROUPWARE) == []
    assert start_times(world, Action.RESTORE) == []
    assert ineligibility(world, A) == ineligibility(world, B) == "no replica of fs-dir1 is in sync yet"


def test_first_replica_chosen_by_operator_is_recorded_in_register() -> None:
    world = uninitialized_mirror()
    answer = trust_replica(world, B, first=True, receiver=A)
    assert answer.accepted
    assert "the replica on db-02 is now authoritative" in answer.text
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    world.run(1_000)
    assert in_sync(world, A) == in_sync(world, B) == (B,)
    assert ineligibility(world, A) == "the node's replica is stale: db-02 may have newer writes"


def test_create_is_rejected_when_replica_is_already_in_sync() -> None:
    world = running_mirror(replicas=(A,))
    world.command(A, take_out_of_service())
    world.run(2_000)
    answer = trust_replica(world, B, first=True)
    assert not answer.accepted
    assert "the replica on db-01 is already in sync" in answer.text


def test_node_with_stale_replica_never_takes_over() -> None:
    world = running_mirror(replicas=(A,))
    world.power_off(A)
    world.run(120_000)
    assert world.in_service(GROUPWARE) == []
    assert start_times(world, Action.RESTORE, B) == []


def test_lost_owner_stays_in_sync_set_until_new_owner_drops_it() -> None:
    world = running_mirror()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    assert in_sync(world, B) == (A, B)
    report_in_sync(world, B, B)
    assert in_sync(world, B) == (B,)
    world.boot(A)
    world.run(5_000)
    assert ineligibility(world, A) == "the node's replica is stale: db-02 may have newer writes"


def test_dropped_replica_alarms_and_resynced_replica_emits_info() -> None:
    world = running_mirror()
    report_in_sync(world, A, A)
    report_in_sync(world, A, A, B)
    dropped, added = notices_of_kind(world, Kind.REPLICAS_CHANGED)[-2:]
    assert (fields(dropped, "clauses")["clauses"], dropped.severity) == (
        [{"id": "dropped", "node": B}],
        Severity.ALARM,
    )
    assert (fields(added, "clauses")["clauses"], added.severity) == (
        [{"id": "in-sync", "node": B}],
        Severity.INFO,
    )


def test_dropping_replica_of_deconfigured_node_raises_no_alarm() -> None:
    world = running_mirror()
    (spec,) = world.cluster.hierarchies
    world.reload(replace(world.cluster, hierarchies=(replace(spec, nodes=(A,)),)), A, B)
    report_in_sync(world, A, A)
    (told,) = notices_of_kind(world, Kind.REPLICAS_CHANGED)[-1:]
    assert (fields(told, "clauses")["clauses"], told.severity) == (
        [{"id": "no-copy", "node": B}],
        Severity.INFO,
    )


@pytest.mark.parametrize("lost", [True, False])
def test_possible_data_loss_is_reported_on_failover_but_not_switchover(lost: bool) -> None:
    world = running_mirror(may_lose="the last 5 s")
    # The kit reports the replicas during this restore.
    world.script.once(B, FS, Action.RESTORE, ScriptedResult(takes_ms=5_000))
    if lost:
        world.power_off(A)
    else:
        world.command(A, bring_in_service(B))
    taken_up = world.node(B).context.machines[GROUPWARE].state
    assert world.run_until(lambda: taken_up.goal is Goal.UP, within_ms=20_000)
    assert not taken_up.arrived
    report_in_sync(world, B, B)
    (told,) = notices_of_kind(world, Kind.REPLICAS_CHANGED, B)[-1:]
    assert "db-01" in told.text
    assert told.text.endswith("; fs-dir1: the last 5 s") is lost
    assert told.severity is (Severity.ALARM if lost else Severity.INFO)


@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.parametrize("is_back", [True, False])
def test_switchover_alarms_only_if_replica_is_not_resynced_within_one_minute(
    is_back: bool, restarts: bool
) -> None:
    world = running_mirror()
    # The kit reports the replicas during this restore.
    world.script.once(B, FS, Action.RESTORE, ScriptedResult(takes_ms=5_000))
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.node(B).context.machines[GROUPWARE].state.goal is Goal.UP, 20_000)
    report_in_sync(world, B, B)

    def alarms() -> list[str]:
        told = notices_of_kind(world, Kind.REPLICAS_CHANGED, B)
        return [each.text for each in told if each.severity is Severity.ALARM]

    world.run(50_000)
    assert alarms() == []
    if restarts:
        world.crash(B)
        world.start(B)
        world.run(3_000)
        report_in_sync(world, B, B)
    if is_back:
        report_in_sync(world, B, A, B)
    world.run(120_000)
    assert alarms() == ([] if is_back else [english("dropped", node=A)])


def test_replica_dropped_during_stop_alarms_immediately() -> None:
    world = running_mirror()
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=5_000))
    world.command(A, take_out_of_service())
    world.run(1_000)
    report_in_sync(world, A, A)
    (told,) = notices_of_kind(world, Kind.REPLICAS_CHANGED)[-1:]
    assert (fields(told, "clauses")["clauses"], told.severity) == (
        [{"id": "dropped", "node": B}],
        Severity.ALARM,
    )


def test_in_sync_report_from_standby_is_ignored() -> None:
    world = running_mirror()
    report_in_sync(world, B, B)
    world.run(1_000)
    assert in_sync(world, A) == in_sync(world, B) == (A, B)


def test_last_in_sync_replica_is_never_dropped() -> None:
    world = running_mirror(replicas=(A,))
    report_in_sync(world, A)
    assert in_sync(world, A) == (A,)


def test_in_sync_set_is_not_committed_before_it_is_persisted() -> None:
    world = running_mirror()
    node_context, at = world.node(A).context, world.machines[A].clock(world.now)
    assert in_sync_set.is_committed(node_context, GROUPWARE, (A, B), at)
    assert not in_sync_set.is_committed(node_context, GROUPWARE, (A,), at)
    report_in_sync(world, A, A)
    assert not in_sync_set.is_committed(node_context, GROUPWARE, (A,), at)
    world.run(100)
    assert in_sync_set.is_committed(node_context, GROUPWARE, (A,), world.machines[A].clock(world.now))


def test_node_is_in_sync_only_if_all_its_replicas_are() -> None:
    spec = replicated()
    second = replace(spec.resources[0], tag=OTHER)
    world = World(cluster(replace(spec, resources=(second, *spec.resources))))
    world.start()
    world.run(1_000)
    assert trust_replica(world, A, first=True).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    report_in_sync(world, A, A, B)
    assert in_sync(world, A) == (A,)  # The second resource has not reported yet.
    report_in_sync(world, A, A, B, tag=OTHER)
    assert in_sync(world, A) == (A, B)
    report_in_sync(world, A, A)
    assert in_sync(world, A) == (A,)


def test_kit_replica_reports_are_cleared_when_ownership_ends() -> None:
    world = running_mirror()
    report_in_sync(world, A, A, B)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    report_in_sync(world, B, B)
    world.run(1_000)
    assert world.node(A).context.machines[GROUPWARE].state.replicas == {}


@pytest.mark.parametrize("first", [True, False])
def test_create_and_force_are_rejected_while_other_node_runs_hierarchy(first: bool) -> None:
    world = running_mirror(replicas=(A,))
    answer = trust_replica(world, B, first=first)
    assert not answer.accepted
    assert "groupware is in service on db-01" in answer.text
    assert in_sync(world, B) == (A,)


def test_forced_replica_goes_in_service_and_reports_data_loss() -> None:
    world = running_mirror(replicas=(A,))
    world.power_off(A)
    world.run(5_000)
    answer = trust_replica(world, B, first=False, lose=(A,))
    assert answer.accepted
    assert "the data that exists only on db-01 is lost" in answer.text
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    (told,) = notices_of_kind(world, Kind.REPLICA_TRUSTED, B)
    assert told.severity is Severity.ALARM
    world.boot(A)
    world.run(5_000)
    assert in_sync(world, A) == (B,)
    assert world.in_service(GROUPWARE) == [B]


def test_freshly_booted_node_accepts_force_only_after_startup_grace() -> None:
    world = running_mirror(replicas=(A,))
    for node in (A, B):
        world.power_off(node)
    world.boot(B)
    world.run(1_000)
    assert "may still be running it" in trust_replica(world, B, first=False).text
    world.run(60_000)  # This is longer than the startup grace.
    assert trust_replica(world, B, first=False, lose=(A,)).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_force_requires_owner_is_off_when_owner_agent_was_stopped() -> None:
    world = running_mirror(replicas=(A,))
    world.stop(A)
    world.run(3_000)
    world.power_off(A)
    world.run(5_000)
    assert "kage start groupware --owner-is-off db-01" in trust_replica(world, B, first=False).text
    request = world.command(B, BringInService(hierarchy=GROUPWARE, node=None, owner_is_off=A))
    assert world.run_until(lambda: request in world.answers, within_ms=1_000)
    assert world.answers[request].text == (
        "db-02 has recorded that db-01 is powered off, but no node is eligible to "
        "run groupware. Run `kage mirror status` to see why"
    )
    assert trust_replica(world, B, first=False, lose=(A,)).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_force_is_rejected_for_in_sync_replica_or_unreplicated_hierarchy() -> None:
    world = running_mirror()
    world.command(A, take_out_of_service())
    world.run(2_000)
    assert (
        "is in sync. To use it, run: kage start groupware --hierarchy"
        in trust_replica(world, B, first=False).text
    )
    unreplicated = World(cluster())
    unreplicated.start()
    unreplicated.run(3_000)
    assert "has no replicated resource" in trust_replica(unreplicated, B, first=False).text


def test_unexecuted_force_expires() -> None:
    world = running_mirror(nodes=(A, B, C), replicas=(A,))
    world.power_off(A)
    world.run(5_000)
    world.machines[B].disk_full = True  # The takeover cannot be persisted.
    assert trust_replica(world, B, first=False, lose=(A,)).accepted
    world.run(70_000)
    world.machines[B].disk_full = False
    world.run(70_000)
    assert world.in_service(GROUPWARE) == []
    assert ineligibility(world, B) == "the node's replica is stale: db-01 may have newer writes"


def test_former_owner_with_failed_disk_does_not_take_hierarchy_back() -> None:
    world = running_mirror()
    report_in_sync(world, A, B)  # The owner's own disk has failed, and md continues with only the remote leg.
    world.break_resource(A, CYDE)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    world.power_off(B)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []


def test_owner_with_stale_replica_does_not_restart_after_aborted_switchover() -> None:
    world = running_mirror()
    report_in_sync(world, A, B)
    restored = start_times(world, Action.RESTORE, A)
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=1_000))
    request = world.command(A, bring_in_service(B))
    world.shut_down(B)
    world.run(10_000)
    assert world.answers[request].accepted
    assert start_times(world, Action.RESTORE, A) == restored
    world.boot(B)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)


def running_mirror_with_arbiter() -> World:
    """Return a cluster with an arbiter, in which db-01 has the hierarchy in service and both replicas are in
    sync.
    """
    world = World(cluster(replicated(), quorum=Quorum.MAJORITY, arbiter=True))
    world.start()
    world.run(40_000)
    assert trust_replica(world, A, first=True).accepted
    world.run(5_000)
    report_in_sync(world, A, A, B)
    world.run(2_000)
    return world


def test_release_keeps_unpersisted_removal_of_owner_from_in_sync_set() -> None:
    world = running_mirror_with_arbiter()
    restored = start_times(world, Action.RESTORE, A)
    world.machines[A].persist_ms = 5_000
    report_in_sync(world, A, B)
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=1_000))
    world.command(A, bring_in_service(B))
    world.depart(B)
    world.run(120_000)
    assert in_sync(world, A) == (B,)
    assert start_times(world, Action.RESTORE, A) == restored


def test_stale_node_with_hung_disk_preserves_newer_in_sync_set_at_arbiter() -> None:
    world = running_mirror_with_arbiter()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    report_in_sync(world, B, B)
    world.run(2_000)
    world.shut_down(B)
    world.machines[A].persist_ms = 60_000
    world.boot(A)
    world.run(10_000)
    world.power_off(A)
    world.machines[A].persist_ms = 1
    world.boot(A)
    world.run(120_000)
    assert world.in_service(GROUPWARE) == []
    assert ineligibility(world, A) == "the node's replica is stale: db-02 may have newer writes"
