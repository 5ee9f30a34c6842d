"""Exhaustive tests of the rule that recognizes a restored leg, and tests of the notes' encodings."""

import itertools
import random
from uuid import UUID

import pytest

from recovery_kits.mirror.md.generation import (
    MARK_AT,
    GenerationMark,
    Rollback,
    encode_mark,
    find_rollback,
    parse_mark,
    plan_phases,
)
from recovery_kits.mirror.md.host_note import NOTE_AT, HostNote, encode_host_note, parse_host_note


def subsets(nodes):
    return [chosen for size in range(1, len(nodes) + 1) for chosen in itertools.combinations(nodes, size)]


def outcomes(disks, members):
    """Yield the disks after every possible crash of one generation, and finally after its completion."""
    for phase in plan_phases({node: disks[node] for node in members}, 0, is_forced=False):
        for written in subsets(members):
            yield disks | {node: phase[node] for node in written}
        disks = disks | phase


def complete(disks, members):
    return list(outcomes(disks, members))[-1]


def reachable_states(nodes, rounds):
    """Return the results of all sequences of generations on any legs, with any crashes."""
    states = {tuple(GenerationMark(UUID(int=ord(node))) for node in nodes)}
    for _ in range(rounds):
        states |= {
            tuple(after.values())
            for state in states
            for members in subsets(nodes)
            for after in outcomes(dict(zip(nodes, state, strict=True)), members)
        }
    return [dict(zip(nodes, state, strict=True)) for state in states]


@pytest.mark.parametrize(("nodes", "rounds"), [("ab", 5), ("abc", 3)])
def test_no_crash_or_separation_looks_like_rollback(nodes, rounds):
    for disks in reachable_states(nodes, rounds):
        for source, target in itertools.combinations(disks.values(), 2):
            assert find_rollback(source, target) is Rollback.NONE, disks


@pytest.mark.parametrize(("nodes", "rounds"), [("ab", 3), ("abc", 2)])
def test_snapshot_is_recognized_after_one_generation_however_far_either_leg_advances_alone(nodes, rounds):
    for before in reachable_states(nodes, rounds):
        disks = complete(before, nodes) | {"a": before["a"]}
        for members in ("a", "a", "a", "b", nodes[1:], nodes[1:]):
            assert find_rollback(disks["b"], disks["a"]) is Rollback.TARGET
            assert find_rollback(disks["a"], disks["b"]) is Rollback.SOURCE
            disks = complete(disks, members)


def test_mark_survives_encoding_after_many_replaced_legs():
    mark = GenerationMark(UUID(int=1))
    for number in range(2, 40):
        marks = {"a": mark, "b": GenerationMark(UUID(int=number))}
        mark = plan_phases(marks, number << 40, is_forced=number % 2 == 0)[-1]["a"]
        head = bytes(MARK_AT) + encode_mark(mark)
        assert len(head) == MARK_AT + 512
        assert parse_mark(head, mark.leg) == mark
        assert parse_mark(head, UUID(int=0)) == GenerationMark(UUID(int=0))


def test_random_content_is_no_note_and_damaged_note_raises_nothing():
    generator = random.Random(1)
    leg = UUID(int=1)
    for _ in range(200):
        head = bytearray(generator.randbytes(4096))
        assert parse_mark(bytes(head), leg) == GenerationMark(leg)
        assert parse_host_note(bytes(head), leg) == HostNote(leg)
        head[MARK_AT : MARK_AT + 32] = encode_mark(GenerationMark(leg))[:32]
        head[NOTE_AT : NOTE_AT + 32] = encode_host_note(HostNote(leg))[:32]
        assert parse_mark(bytes(head), leg).leg == parse_host_note(bytes(head), leg).leg == leg


def test_forced_source_recognizes_its_rollback_after_generation_with_another_restored_leg():
    blank = {node: GenerationMark(UUID(int=number)) for number, node in enumerate("abc", 1)}
    snapshot = plan_phases(blank, 100, is_forced=False)[-1]
    newer = plan_phases(snapshot, 200, is_forced=False)[-1]
    forced = plan_phases({node: snapshot[node] for node in "ab"}, 300, is_forced=True)[-1]
    assert find_rollback(forced["a"], newer["c"]) is Rollback.SOURCE
    assert find_rollback(forced["a"], snapshot["c"]) is Rollback.NONE
    assert find_rollback(forced["a"], forced["b"]) is Rollback.NONE
