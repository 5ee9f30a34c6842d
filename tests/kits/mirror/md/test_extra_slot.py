"""Tests of the removal of the empty slot that an interrupted recording leaves in a superblock."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from recovery_kits.mirror.md.extra_slot import can_rejoin_without_extra_slot
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.superblock import parse_superblock, with_raid_disks, without_other_legs
from tests.kits.mirror.legs import DEVICES, FAULTY, DiskLeg, Image


def parse(disk: DiskLeg) -> Leg:
    leg = asyncio.run(read_leg(Image(disk.image())))
    assert isinstance(leg, Leg)
    return leg


@pytest.mark.parametrize(
    "change",
    [
        {"raid_disks": 2},
        {"raid_disks": 4},
        {"roles": [0, 1, 2]},
        {"roles": [FAULTY, 1]},
        {"created": 1},
        {"cleared": 30},
    ],
    ids=str,
)
def test_slot_is_removed_only_from_a_leg_with_the_same_history(change: dict[str, Any]) -> None:
    running, returning = parse(DiskLeg(number=0, device=DEVICES[0])), DiskLeg(raid_disks=3)
    assert can_rejoin_without_extra_slot(running, parse(returning))
    assert not can_rejoin_without_extra_slot(running, parse(replace(returning, **change)))


def test_leg_keeps_its_own_slot_when_it_is_prepared_to_run_alone() -> None:
    block = with_raid_disks(without_other_legs(bytes(DiskLeg(raid_disks=3).superblock())), 2)
    assert parse_superblock(block) == parse(DiskLeg(roles=[FAULTY, 1])).superblock
