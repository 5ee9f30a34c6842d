"""A share of the seeds, small enough for every run; `make simulate SEEDS=2000` does many more.

What must hold is told at the top of `tests.simulated.ownership` and `order`.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from agent.core.enums import Fencing, Quorum
from tests.core.reference import GROUPWARE, A, B, cluster
from tests.simulated.world import World
from tests.simulation import faults, mutants, options, run
from tests.simulation.dice import Dice

SEEDS = int(os.environ.get("KAGE_SIMULATION_SEEDS", "4"))  # in each batch

KNOWN = {  # by which seed; `make mutants` looks for all of them, over many seeds
    "registers_are_kept_before_they_are_on_disk": 0,
    "votes_are_told_before_they_are_on_disk": 0,
    "votes_are_not_persisted": 0,
    "grants_count_from_receipt": 48,
    "promises_do_not_bind": 67,
    "in_sync_is_ignored": 48,
    "the_arbiter_is_taken_at_once": 43,
    "the_arbiter_is_written_unconditionally": 443,
    "another_name_is_another_service": 87,
    "a_new_name_waits_for_nobody": 87,
}


@pytest.mark.parametrize("batch", range(8))
def test_whatever_breaks_one_node_at_most_owns_it_and_it_is_well_once_all_is(batch: int) -> None:
    for seed in range(batch * SEEDS, (batch + 1) * SEEDS):
        chosen = options.draw(seed, scale=100)
        run.live(chosen, faults.draw(chosen, people=True))


ONCE_FAILED = {  # what was wrong, with the simulator unless it says so
    105_246: "a fault drew the end of its range",
    107_791: "a copy that its owner had added was held not to count while no majority knew whom it dropped",
    308_793: "the core's: what was released to a node waited for the pause after its denied campaigns",
    338_293: "a watchdog stood still with its suspended machine, without agent and guardian, and bit late",
    341_149: "the core's: an operator's wish overrode that the owner was stopped, whose services ran on",
    482_538: "the core's: a release that the store couldn't keep ended at a stroke what was granted since",
    589_174: "the core's: who lost its majority freed its voters while it was still stopping everything",
    691_448: "the core's: an agent that was stopping went on with nothing, not even with ending what it must",
    729_774: "a suspended machine's agent was stopped as well, and saw later how long it had been away",
    770_996: "a suspect that had come back was fenced before it was heard, when all seemed to be well",
    890_210: "the core's: who didn't hear the owner outbid it at once, without end, with a voter's help",
    322_317: "a switchback that begins late, when failures have timed out, was taken for a breakdown",
    1_003_223: "the core's: a node without memory owned by a vote that it had from an older image of itself",
    108_028: "a machine that healing woke sent no heartbeats, and was fenced when all seemed to be well",
}


@pytest.mark.parametrize("seed", ONCE_FAILED)
def test_what_once_failed_passes(seed: int) -> None:
    chosen = options.draw(seed, scale=100)
    run.live(chosen, faults.draw(chosen))


@pytest.fixture
def tossed() -> World:
    """The reference cluster in service, where dice say how long things take."""
    chosen = cluster(quorum=Quorum.MAJORITY, arbiter=True, fencing=Fencing.BESIDE)
    world = World(chosen, script=Dice(0, chosen.heartbeat.dead_after_ms))
    world.start()
    assert world.run_until(lambda: run.well(world, GROUPWARE), 30 * world.grant_ms)
    return world


def test_all_is_well_only_once_a_fence_has_struck_the_machine_that_came_back_meanwhile(tossed: World) -> None:
    (owner,) = tossed.holders(GROUPWARE)
    tossed.power_off(owner)
    assert tossed.run_until(lambda: tossed.struck_by > tossed.now, 5 * tossed.grant_ms)
    tossed.boot(owner)
    assert tossed.run_until(lambda: run.well(tossed, GROUPWARE), run.HEALED_WITHIN * tossed.grant_ms)
    assert tossed.counts["resets by a peer"] == 1
    tossed.run(run.STAYS_FOR * tossed.grant_ms)
    assert run.well(tossed, GROUPWARE)


def test_a_suspended_machine_takes_nothing_in_before_it_wakes(tossed: World) -> None:
    (owner,) = tossed.holders(GROUPWARE)
    agent, grant_ms = tossed.machines[owner].agent, tossed.grant_ms
    assert agent is not None
    tossed.sleep(owner, 3 * grant_ms)
    stepped_at = agent.node.state.stepped_at
    tossed.breaks(owner, min(tossed.machines[owner].working), killed=True)
    tossed.edit(owner, tossed.cluster)
    tossed.run(2 * grant_ms)
    assert agent.node.state.stepped_at == stepped_at


def test_an_agent_stopped_twice_speaks_again_once_nothing_stops_it(tossed: World) -> None:
    agent, interval_ms = tossed.machines[B].agent, tossed.cluster.heartbeat.interval_ms
    assert agent is not None
    for dice in (0.9, 0.1):  # the second one would end first
        faults.Faults(tossed).pause(faults.Fault(tossed.now, "pause", B, A, dice))
        tossed.run(interval_ms)
    tossed.run(agent.stopped_until - tossed.now)
    spoken = agent.counter
    for _ in range(3):
        tossed.run(interval_ms)
        assert agent.counter > spoken
        spoken = agent.counter


@pytest.mark.parametrize(("name", "seed"), KNOWN.items())
def test_a_broken_protocol_is_noticed(name: str, seed: int) -> None:
    assert mutants.hunt(name, [seed]) is not None


def test_a_broken_protocol_is_noticed_and_shrunk_to_a_file_that_fails_again(
    tmp_path: Path,
) -> None:
    found = mutants.hunt("expiry_is_not_looked_at", range(60))
    assert found is not None
    with mutants.broken("expiry_is_not_looked_at"):
        chosen = options.draw(found[0], scale=100)
        schedule = faults.draw(chosen)
        shorter = run.shrunk(chosen, schedule, most_tries=20)
        path = run.written(chosen, shorter, 100, tmp_path)
        with pytest.raises(AssertionError):
            run.replay(path)
    assert len(shorter) < len(schedule)
