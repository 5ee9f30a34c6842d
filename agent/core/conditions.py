"""The record of an active condition: a fault that lasts, and lowers the health state until it ends."""

from dataclasses import dataclass

from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import Text


@dataclass(frozen=True)
class Condition:
    """A current fault on one node, identified by its kind and its subject."""

    kind: Kind
    subject: str  # a short, stable name of the faulty object; it is a metric label, and guests can read it
    text: Text
    hierarchy: HierarchyId | None = None  # the affected hierarchy or managed pool
    tag: Tag | None = None
    is_advisory: bool = False  # whether it leaves the health state unchanged, whatever its kind declares
