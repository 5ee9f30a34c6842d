"""Tests of the operator commands for single replicas: create the first, force a stale one, or wipe one."""

import pytest

from agent.core.enums import Action, Holds
from agent.core.events import CopyFound
from agent.core.ids import NodeId
from agent.core.messages import AskKit, ReplicaReport
from tests.core.queries import ineligibility, start_times
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, C, bring_in_service, take_out_of_service
from tests.core.replicated import in_sync, report_in_sync, running_mirror, trust_replica, uninitialized_mirror
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World

pytestmark = pytest.mark.slow


def report_replica(world: World, node: NodeId, holds: Holds) -> None:
    """Report the content of the node's replica disk to its core, as the mirror kit does."""
    machine = world.machines[node]
    assert machine.agent is not None
    copy = ReplicaReport(tag=FS, holds=holds)
    world.step(machine, machine.agent, CopyFound(machine.clock(world.now), GROUPWARE, copy))


def send_kit_command(
    world: World, on: NodeId, verb: str, /, *, receiver: NodeId | None = None, **arguments: str
) -> str:
    """Send a subcommand for the kit on node `on`. Return the rejection, or "" if the command reached the kit.

    The command is submitted on the node `receiver`, by default on `on` itself.
    """
    command = AskKit(hierarchy=GROUPWARE, tag=FS, node=on, verb=verb, arguments=tuple(arguments.items()))
    request, kits = world.command(receiver or on, command), world.node(on).state.asked_kits
    assert world.run_until(lambda: request in kits or request in world.answers, within_ms=1_000)
    return "" if request in kits else world.answers[request].text


@pytest.mark.parametrize("named", [B, "nobody"])
def test_forged_node_argument_cannot_wipe_in_sync_replica(named: str) -> None:
    world = running_mirror(replicas=(A,))
    world.command(A, take_out_of_service())
    world.run(2_000)
    report_replica(world, A, Holds.WHOLE)
    report_replica(world, B, Holds.BLANK)
    for verb in ("wipe", "create"):
        why = send_kit_command(
            world, A, verb, receiver=B, node=named, overwrite="yes", lose_writes_of="db-01,db-02"
        )
        start = "cannot erase the replica on db-01 " if verb == "wipe" else "the replica on db-01 "
        assert why.startswith(start), (verb, why)


def test_forcing_stale_replica_requires_lose_writes_of() -> None:
    world = running_mirror(replicas=(A,))
    world.command(A, take_out_of_service())
    world.run(2_000)
    option = f"To accept their loss, run on db-02: kage mirror force {FS} db-02 --lose-writes-of db-01"
    for lose in ((), (B,)):  # db-01 is reachable and has every write.
        answer = trust_replica(world, B, first=False, receiver=A, lose=lose)
        assert (answer.accepted, answer.text) == (False, f"db-01 may have writes that db-02 lacks. {option}")
    assert in_sync(world, B) == (A,)
    assert trust_replica(world, B, first=False, receiver=A, lose=(A,)).accepted


@pytest.mark.parametrize(("lose", "accepted"), [((), False), ((A,), True)])
def test_force_requires_lose_writes_of_for_offline_node(lose: tuple[NodeId, ...], accepted: bool) -> None:
    world = running_mirror(nodes=(A, B, C), replicas=(A,))
    world.power_off(A)
    world.run(5_000)
    assert trust_replica(world, B, first=False, receiver=C, lose=lose).accepted is accepted


def test_create_requires_lose_writes_of_for_offline_node() -> None:
    world = uninitialized_mirror()
    world.power_off(B)
    world.run(5_000)
    report_replica(world, A, Holds.BLANK)
    assert send_kit_command(world, A, "create") == (
        "the replica on db-02 may be complete. Check that node first. If its data is lost, add "
        "--lose-writes-of db-02"
    )
    assert send_kit_command(world, A, "create", lose_writes_of=B) == ""
    report_replica(world, A, Holds.WHOLE)
    assert not trust_replica(world, A, first=True, lose=()).accepted
    assert trust_replica(world, A, first=True, lose=(B,)).accepted


def test_partially_synced_replica_cannot_be_forced() -> None:
    world = running_mirror(replicas=(A,))
    report_replica(world, A, Holds.WHOLE)
    report_replica(world, B, Holds.PARTIAL)
    world.power_off(A)
    world.run(5_000)
    answer = trust_replica(world, B, first=False)
    assert (answer.accepted, answer.text) == (False, "the replica on db-02 is incomplete and cannot be used")
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_last_complete_replica_cannot_be_wiped_if_in_sync_replica_is_blank() -> None:
    world = running_mirror(replicas=(A,))
    world.power_off(A)
    report_replica(world, B, Holds.WHOLE)
    world.boot(A)
    report_replica(world, A, Holds.BLANK)
    world.run(1_000)
    assert (
        send_kit_command(world, B, "wipe")
        == "the replica on db-02 is the last one that is known to be complete"
    )
    assert (
        send_kit_command(world, B, "create", overwrite="yes")
        == f"the replica on db-02 is complete. To use it, run: kage mirror force {FS} db-02"
    )
    assert send_kit_command(world, A, "wipe") == ""


@pytest.mark.parametrize("verb", ["pause", "resync", "full-resync"])
def test_desync_command_is_rejected_while_replica_may_be_needed(verb: str) -> None:
    world = running_mirror()
    assert send_kit_command(world, A, verb, node=B) == ""
    world.script.once(A, CYDE, Action.REMOVE, ScriptedResult(takes_ms=5_000))
    world.command(A, bring_in_service(B))
    world.run(100)
    assert "groupware is moving away from db-01, and db-02 may have to take it" in send_kit_command(
        world, A, verb, node=B
    )
    world = running_mirror()
    report_in_sync(world, A, B)  # The source's own disk has failed.
    assert send_kit_command(world, A, verb, node=B) == "the replica on db-02 is the only one that is in sync"


def test_hierarchy_stays_down_on_blank_disks_until_mirror_is_created() -> None:
    world = running_mirror()
    for node in (A, B):
        world.power_off(node)
    for node in (A, B):
        world.boot(node)
        report_replica(world, node, Holds.BLANK)
    tried = len(start_times(world, Action.RESTORE))
    world.run(60_000)
    assert ineligibility(world, A) == f"the node's replica of {FS} is blank"
    assert len(start_times(world, Action.RESTORE)) == tried
    assert send_kit_command(world, A, "create") == ""
    report_replica(world, A, Holds.WHOLE)
    world.command(A, bring_in_service(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)


def test_executing_node_refuses_convert_and_unconvert_of_a_mirror_in_service() -> None:
    world = running_mirror(replicas=(A,))
    assert "is already in sync" in send_kit_command(world, B, "convert")
    assert "First run: kage stop" in send_kit_command(world, B, "unconvert")
