"""Identifier types, and the monotonic time type that the core uses."""

from typing import Final, NewType

NodeId = NewType("NodeId", str)  # "db-01", unique in the cluster
PathId = NewType("PathId", str)  # "eni-0": the name of a comm path, the same on every node
HierarchyId = NewType("HierarchyId", str)  # "garoon", unique in the cluster
Tag = NewType("Tag", str)  # "ip-vip": the name of a resource, unique in the cluster
ActionId = NewType("ActionId", int)  # counts up from 1 in each run of an agent
RequestId = NewType("RequestId", str)  # identifies an operator's request; unique for one minute
Instant = NewType("Instant", int)  # milliseconds of CLOCK_BOOTTIME, which also counts during suspend

NEVER: Final = Instant(0)  # earlier than any event
FOREVER: Final = Instant(2**62)


def later(at: Instant, by_ms: int) -> Instant:
    """Return the instant `by_ms` milliseconds after `at`."""
    return Instant(at + by_ms)
