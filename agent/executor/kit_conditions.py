"""Gives a recovery kit access to its own part of the node's table of active conditions."""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.core.phrases import Text
from agent.system.conditions import Conditions
from recovery_kits.sdk.tools import KitConditions


@dataclass(frozen=True)
class ResourceConditions(KitConditions):
    """The conditions of one resource. Their subjects start with its tag."""

    table: Conditions
    hierarchy: HierarchyId
    tag: Tag

    def set(self, kind: str, subject: str, text: Text) -> None:
        """Activate or update a condition of the resource."""
        self.table.set(Kind(kind), f"{self.tag}/{subject}", text, hierarchy=self.hierarchy, tag=self.tag)

    def clear(self, kind: str, subject: str, text: Text | None = None) -> None:
        """End a condition of the resource, if it is active."""
        self.table.clear(Kind(kind), f"{self.tag}/{subject}", text)
