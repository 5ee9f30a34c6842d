"""A factory for the vote records that the arbiter tests write."""

import itertools

from agent.arbiters.contract import Record
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Register

HIERARCHY, NODE_A, NODE_B = HierarchyId("app"), NodeId("db-01"), NodeId("db-02")
_numbers = itertools.count(1)


def record(voted_for: NodeId | None = NODE_A, term: int = 1, hierarchy: HierarchyId = HIERARCHY) -> Record:
    """Return a vote record with a unique nonce."""
    register = Register(
        hierarchy=hierarchy, term=term, revision=term + 3, owner=NODE_A, in_sync=(NODE_A, NODE_B)
    )
    return Record(register=register, voted_for=voted_for, term=term, nonce=f"nonce-{next(_numbers)}")
