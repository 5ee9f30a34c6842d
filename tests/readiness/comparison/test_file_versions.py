"""Tests the decision on which node has changed a file, also against a model of each version's ancestors."""

from itertools import count
from random import Random

import pytest

from agent.api.requests.files import Change
from agent.readiness.comparison.versions import MISSING, Side, Version, advance, agree, find_change

AGREED = Version("old", is_agreed=True)
BY_A = advance(AGREED, "new", "a", 1.0)
BY_B = advance(AGREED, "other", "b", 1.0)


def unchanged(version):
    return Side(version.digest, version)


@pytest.mark.parametrize(
    ("owner", "standby", "change"),
    [
        (unchanged(BY_A), unchanged(AGREED), Change.OWNER),
        (unchanged(advance(AGREED, MISSING, "a", 1.0)), unchanged(AGREED), Change.OWNER),
        (unchanged(advance(Version(), "new", "a", 1.0)), Side(), Change.OWNER),
        (unchanged(AGREED), unchanged(BY_A), Change.FORMER_OWNER),
        (Side(), unchanged(advance(Version(), "new", "a", 1.0)), Change.FORMER_OWNER),
        (unchanged(AGREED), Side("damaged", AGREED), Change.STANDBY),
        (unchanged(BY_A), Side("edited", AGREED), Change.CONFLICT),
        (unchanged(BY_B), unchanged(BY_A), Change.CONFLICT),
        (Side("damaged", AGREED), unchanged(AGREED), Change.UNKNOWN),
        (unchanged(Version("one")), unchanged(Version("two")), Change.UNKNOWN),
        (unchanged(advance(Version("one"), MISSING, "a", 1.0)), unchanged(Version("two")), Change.UNAGREED),
    ],
)
def test_difference_is_attributed_to_the_side_that_has_changed(owner, standby, change):
    assert find_change(owner, standby) is change


def test_version_that_an_override_discards_is_replaced_on_a_third_node():
    kept = agree("b", unchanged(AGREED), Side("old", BY_A))
    assert find_change(unchanged(kept), unchanged(BY_A)) is Change.OWNER


@pytest.mark.parametrize("seed", range(60))
def test_copy_without_override_never_loses_an_owners_change(seed):
    random = Random(seed)
    serials = count()
    nodes = ["a", "b", "c", "d"][: random.randint(2, 4)]
    owner = "a"
    sides = dict.fromkeys(nodes, unchanged(AGREED))
    includes = {node: frozenset() for node in nodes}  # the owners' changes that each node has seen
    for _ in range(200):
        standby = random.choice([node for node in nodes if node != owner])
        action = random.choice(["edit", "revert", "damage", "move", "copy", "copy", "override"])
        change = find_change(sides[owner], sides[standby])
        lost = includes[standby] - includes[owner]
        if action in {"edit", "revert"}:
            serial = next(serials)
            digest = f"v{serial}" if action == "edit" else random.choice(["old", MISSING])
            sides[owner] = unchanged(advance(sides[owner].version, digest, owner, 0.0))
            includes[owner] |= {serial}
        elif action == "damage":
            sides[standby] = Side(f"v{next(serials)}", sides[standby].version)
        elif action == "move":
            owner = standby
        elif action == "override" or not change.needs_override:
            assert action == "override" or change is Change.NONE or not lost
            assert not (change is Change.OWNER and (sides[standby].is_edited or sides[owner].is_edited))
            version = agree(owner, sides[owner], Side(sides[owner].digest, sides[standby].version))
            sides[owner] = sides[standby] = unchanged(version)
            includes[owner] = includes[standby] = includes[owner] | includes[standby]
