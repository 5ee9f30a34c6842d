"""Tests of the operator commands for single replicas: create the first, force a stale one, or wipe one."""

from __future__ import annotations

import pytest

from agent.core.enums import Action, Holds
from agent.core.events import CopyFound
from agent.core.ids import NodeId
from agent.core.messages import AskKit, CopyReport
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, C, bring, take_out
from tests.core.replicated import beginning, begun, in_sync, say, trust
from tests.core.seen import starts, why_not
from tests.simulated.script import Turn
from tests.simulated.world import World


def find(world: World, node: NodeId, holds: Holds) -> None:
    """Report the content of the node's replica disk to its core, as the mirror kit does."""
    machine = world.machines[node]
    assert machine.agent is not None
    copy = CopyReport(tag=FS, holds=holds)
    world.step(machine, machine.agent, CopyFound(machine.clock(world.now), GROUPWARE, copy))


def ask(world: World, on: NodeId, verb: str, /, *, asked: NodeId | None = None, **arguments: str) -> str:
    """Send a subcommand for the kit on node `on`. Return the rejection, or "" if the command reached the kit.

    The command is submitted on the node `receiver`, by default on `on` itself.
    """
    command = AskKit(hierarchy=GROUPWARE, tag=FS, node=on, verb=verb, arguments=tuple(arguments.items()))
    request, kits = world.command(asked or on, command), world.node(on).state.asked_kits
    assert world.run_until(lambda: request in kits or request in world.answers, within_ms=1_000)
    return "" if request in kits else world.answers[request].text


@pytest.mark.parametrize("named", [B, "nobody"])
def test_forged_node_argument_cannot_wipe_in_sync_replica(named: str) -> None:
    world = begun(copies=(A,))
    world.command(A, take_out())
    world.run(2_000)
    find(world, A, Holds.WHOLE)
    find(world, B, Holds.BLANK)
    for verb in ("wipe", "create"):
        why = ask(world, A, verb, asked=B, node=named, overwrite="yes", lose_writes_of="db-01,db-02")
        assert why.startswith("the copy of db-01 "), (verb, why)


def test_forcing_stale_replica_requires_lose_writes_of() -> None:
    world = begun(copies=(A,))
    world.command(A, take_out())
    world.run(2_000)
    option = f"if you accept their loss, run on db-02: kage mirror force {FS} db-02 --lose-writes-of db-01"
    for lose in (None, (), (B,)):  # db-01 is reachable and has every write.
        answer = trust(world, B, first=False, asked=A, lose=lose)
        assert (answer.accepted, answer.text) == (False, f"db-01 may have writes that db-02 lacks; {option}")
    assert in_sync(world, B) == (A,)
    assert trust(world, B, first=False, asked=A, lose=(A,)).accepted


@pytest.mark.parametrize(("lose", "accepted"), [(None, True), ((), False), ((A,), True)])
def test_force_from_older_agent_implies_lose_writes_of_offline_node(
    lose: tuple[NodeId, ...] | None, accepted: bool
) -> None:
    world = begun(nodes=(A, B, C), copies=(A,))
    world.power_off(A)
    world.run(5_000)
    assert trust(world, B, first=False, asked=C, lose=lose).accepted is accepted


def test_create_requires_lose_writes_of_for_offline_node() -> None:
    world = beginning()
    world.power_off(B)
    world.run(5_000)
    find(world, A, Holds.BLANK)
    assert ask(world, A, "create") == (
        "the copy of db-02 may be complete: check that node first; if the data there is lost, add "
        "--lose-writes-of db-02"
    )
    assert ask(world, A, "create", lose_writes_of=B) == ""
    find(world, A, Holds.WHOLE)
    assert not trust(world, A, first=True, lose=()).accepted
    assert trust(world, A, first=True, lose=(B,)).accepted


def test_partially_synced_replica_cannot_be_forced() -> None:
    world = begun(copies=(A,))
    find(world, A, Holds.WHOLE)
    find(world, B, Holds.PARTIAL)
    world.power_off(A)
    world.run(5_000)
    answer = trust(world, B, first=False)
    assert (answer.accepted, answer.text) == (False, "the copy of db-02 is incomplete and can't be used")
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_last_complete_replica_cannot_be_wiped_if_in_sync_replica_is_blank() -> None:
    world = begun(copies=(A,))
    world.power_off(A)
    find(world, B, Holds.WHOLE)
    world.boot(A)
    find(world, A, Holds.BLANK)
    world.run(1_000)
    assert ask(world, B, "wipe") == "the copy of db-02 is the last copy that is known to be complete"
    assert (
        ask(world, B, "create", overwrite="yes")
        == f"the copy of db-02 is complete: kage mirror force {FS} db-02"
    )
    assert ask(world, A, "wipe") == ""


@pytest.mark.parametrize("verb", ["pause", "resync", "full-resync"])
def test_desync_command_is_rejected_while_replica_may_be_needed(verb: str) -> None:
    world = begun()
    assert ask(world, A, verb, node=B) == ""
    world.script.once(A, CYDE, Action.REMOVE, Turn(takes_ms=5_000))
    world.command(A, bring(B))
    world.run(100)
    assert "groupware is moving away from db-01, and db-02 may have to take it" in ask(world, A, verb, node=B)
    world = begun()
    say(world, A, B)  # The source's own disk has failed.
    assert ask(world, A, verb, node=B) == "the copy of db-02 is the only one that is in sync"


def test_hierarchy_stays_down_on_blank_disks_until_mirror_is_created() -> None:
    world = begun()
    for node in (A, B):
        world.power_off(node)
    for node in (A, B):
        world.boot(node)
        find(world, node, Holds.BLANK)
    tried = len(starts(world, Action.RESTORE))
    world.run(60_000)
    assert why_not(world, A) == f"its copy of {FS} is blank"
    assert len(starts(world, Action.RESTORE)) == tried
    assert ask(world, A, "create") == ""
    find(world, A, Holds.WHOLE)
    world.command(A, bring(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)


def test_executing_node_refuses_convert_and_unconvert_of_a_mirror_in_service() -> None:
    world = begun(copies=(A,))
    assert "is in sync already" in ask(world, B, "convert")
    assert "first: kage out-of-service" in ask(world, B, "unconvert")
