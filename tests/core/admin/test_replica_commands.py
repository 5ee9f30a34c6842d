"""What operators do with single copies: name the first, force an older one, wipe one."""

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
    """The kit of a node says what its disk holds."""
    machine = world.machines[node]
    assert machine.agent is not None
    copy = CopyReport(tag=FS, holds=holds)
    world.step(machine, machine.agent, CopyFound(machine.clock(world.now), GROUPWARE, copy))


def ask(world: World, on: NodeId, verb: str, /, *, asked: NodeId | None = None, **arguments: str) -> str:
    """Ask a node's kit, of that node or another; why it was refused, or "" if the kit was asked."""
    command = AskKit(hierarchy=GROUPWARE, tag=FS, node=on, verb=verb, arguments=tuple(arguments.items()))
    request, kits = world.command(asked or on, command), world.node(on).state.asked_kits
    assert world.run_until(lambda: request in kits or request in world.answers, within_ms=1_000)
    return "" if request in kits else world.answers[request].text


@pytest.mark.parametrize("named", [B, "nobody"])
def test_a_letter_that_names_another_node_beside_it_wipes_no_copy_that_counts(named: str) -> None:
    world = begun(copies=(A,))
    world.command(A, take_out())
    world.run(2_000)
    find(world, A, Holds.WHOLE)
    find(world, B, Holds.BLANK)
    for verb in ("wipe", "create"):
        why = ask(world, A, verb, asked=B, node=named, overwrite="yes", lose_writes_of="db-01,db-02")
        assert why.startswith("the copy of db-01 "), (verb, why)


def test_a_letter_makes_an_older_copy_the_truth_only_if_it_names_whose_writes_may_be_lost() -> None:
    world = begun(copies=(A,))
    world.command(A, take_out())
    world.run(2_000)
    option = f"if you accept their loss, run on db-02: kage mirror force {FS} db-02 --lose-writes-of db-01"
    for lose in (None, (), (B,)):  # db-01 answers, and has everything
        answer = trust(world, B, first=False, asked=A, lose=lose)
        assert (answer.accepted, answer.text) == (False, f"db-01 may have writes that db-02 lacks; {option}")
    assert in_sync(world, B) == (A,)
    assert trust(world, B, first=False, asked=A, lose=(A,)).accepted


@pytest.mark.parametrize(("lose", "accepted"), [(None, True), ((), False), ((A,), True)])
def test_an_older_agents_letter_stands_for_the_word_about_a_node_that_is_off(
    lose: tuple[NodeId, ...] | None, accepted: bool
) -> None:
    world = begun(nodes=(A, B, C), copies=(A,))
    world.power_off(A)
    world.run(5_000)
    assert trust(world, B, first=False, asked=C, lose=lose).accepted is accepted


def test_where_no_copy_counts_a_first_one_is_made_beside_a_node_that_is_off_only_by_a_word_about_it() -> None:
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


def test_a_copy_that_was_being_filled_is_not_made_the_truth_and_the_whole_one_goes_on() -> None:
    world = begun(copies=(A,))
    find(world, A, Holds.WHOLE)
    find(world, B, Holds.PARTIAL)
    world.power_off(A)
    world.run(5_000)
    answer = trust(world, B, first=False)
    assert (answer.accepted, answer.text) == (False, "the copy of db-02 is incomplete and can't be used")
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_the_last_whole_copy_is_not_wiped_though_the_register_names_another_that_is_blank() -> None:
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
def test_a_copy_goes_on_counting_while_its_node_may_have_to_take_over(verb: str) -> None:
    world = begun()
    assert ask(world, A, verb, node=B) == ""
    world.script.once(A, CYDE, Action.REMOVE, Turn(takes_ms=5_000))
    world.command(A, bring(B))
    world.run(100)
    assert "groupware is moving away from db-01, and db-02 may have to take it" in ask(world, A, verb, node=B)
    world = begun()
    say(world, A, B)  # the source's own disk has failed
    assert ask(world, A, verb, node=B) == "the copy of db-02 is the only one that is in sync"


def test_nobody_takes_it_up_on_a_disk_that_was_replaced_and_a_new_copy_begins_it_anew() -> None:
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
