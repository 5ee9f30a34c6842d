"""Tests that a source on a copy of its volume neither starts ahead of a newer peer nor overwrites one."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from recovery_kits.contract import KitError
from recovery_kits.mirror import local_replica
from recovery_kits.mirror.md.generation import GenerationMark, encode_mark, plan_phases
from recovery_kits.mirror.md.host_note import NOTE_AT, HostNote, encode_host_note
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.recognition import LegRefusedError, require_not_newer
from recovery_kits.mirror.md.superblock import parse_superblock
from recovery_kits.sdk.generations import Generations
from tests.kits.mirror.kit_harness import PROMOTION_STEPS, World
from tests.kits.mirror.legs import DEVICES, DiskLeg
from tests.support.waiting import on_loop, until


@pytest.fixture
def voters(monkeypatch):
    voters = Mock(Generations)
    voters.newer_peers.return_value = ()
    voters.unreported_nodes.return_value = ("db-02",)
    monkeypatch.setattr(local_replica, "find_generations", lambda _replicas: voters)
    return voters


@on_loop
async def test_start_awaits_report_and_yields_before_it_changes_in_sync_set(voters, monkeypatch, tmp_path):
    world = World(monkeypatch, tmp_path)
    starting = asyncio.create_task(world.kit.restore())
    await until(lambda: voters.unreported_nodes.called or starting.done())
    voters.newer_peers.return_value = ("db-02",)
    with pytest.raises(KitError, match=r"writes that are on db-02.*kage mirror force m db-01"):
        await starting
    assert world.actions == PROMOTION_STEPS[:2]


@on_loop
async def test_start_continues_if_live_peer_never_reports(voters, monkeypatch, tmp_path):
    monkeypatch.setattr(local_replica, "_REPORT_TIMEOUT_S", 0)
    world = World(monkeypatch, tmp_path)
    await world.kit.restore()
    assert world.actions == PROMOTION_STEPS


def advance(marks, nodes, number):
    return marks | plan_phases({node: marks[node] for node in nodes}, number, is_forced=False)[-1]


def is_refused(source, target, copied_generation, description="sync "):
    def create_leg(mark, generation):
        note = encode_host_note(HostNote(mark.leg, copied_generation=generation))
        superblock = parse_superblock(bytes(DiskLeg(device=mark.leg).superblock()))
        return Leg(superblock, None, head=bytes(NOTE_AT) + note + encode_mark(mark))

    try:
        require_not_newer(
            create_leg(source, copied_generation), create_leg(target, 0), description, tag="m", node="db-02"
        )
    except LegRefusedError:
        return True
    return False


SNAPSHOT = advance({node: GenerationMark(DEVICES[index]) for index, node in enumerate("abc")}, "abc", 100)


def test_copy_does_not_overwrite_original_of_same_generation_unless_forced():
    source = advance(SNAPSHOT, "a", 200)["a"]
    assert is_refused(source, SNAPSHOT["b"], 100)
    assert not is_refused(source, SNAPSHOT["b"], 0)
    assert not is_refused(replace(source, is_forced=True), SNAPSHOT["b"], 100)


def test_copy_overwrites_stale_resynced_or_copied_target():
    assert not is_refused(advance(SNAPSHOT, "a", 200)["a"], SNAPSHOT["b"], 200)
    resynced = advance(SNAPSHOT, "ab", 200)
    assert not is_refused(resynced["a"], resynced["b"], 100)
    assert not is_refused(SNAPSHOT["a"], SNAPSHOT["b"], 100, f"sync {DEVICES[1]}")


def test_two_copies_that_start_together_do_not_overwrite_newer_third_replica():
    assert is_refused(advance(SNAPSHOT, "ab", 300)["a"], advance(SNAPSHOT, "abc", 200)["c"], 100)
