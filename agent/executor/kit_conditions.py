"""Gives a recovery kit access to its own part of the node's table of active conditions."""

from dataclasses import dataclass, field
from typing import Any

from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import Text, message
from agent.executor.kit_output import separate_text
from agent.notify.conditions import Conditions
from recovery_kits.contract import Kit
from recovery_kits.sdk.tools import KitConditions


@dataclass(frozen=True)
class ResourceConditions(KitConditions):
    """The conditions of one resource. Their subjects start with its tag."""

    table: Conditions
    hierarchy: HierarchyId
    tag: Tag
    kit: type[Kit[Any]]
    _keys: dict[tuple[str, str], None] = field(default_factory=dict)  # The active kinds and subjects.

    def set(self, kind: str, subject: str, text: Text) -> None:
        """Activate or update a condition of the resource."""
        text = separate_text(self.kit, text)
        self.table.set(Kind(kind), f"{self.tag}/{subject}", text, hierarchy=self.hierarchy, tag=self.tag)
        self._keys[kind, subject] = None

    def clear(self, kind: str, subject: str, text: Text | None = None) -> None:
        """End a condition of the resource, if it is active."""
        self.table.clear(Kind(kind), f"{self.tag}/{subject}", text and separate_text(self.kit, text))
        self._keys.pop((kind, subject), None)

    def clear_all(self) -> None:
        """End every condition that this kit has set. Only a stall emits an event, which ends its outage."""
        for kind, subject in list(self._keys):
            is_stall = kind == Kind.WRITES_STALLED.value
            self.clear(kind, subject, message("writes-resumed", tag=self.tag) if is_stall else None)
