"""The report of a standby, for the tests of a single host."""

from __future__ import annotations

from agent.core.enums import Phase, ResourceState
from agent.core.ids import HierarchyId
from agent.core.messages import (
    HierarchyReport,
    Register,
    Report,
    ResourceReport,
)
from tests.core.host import APP


def standby(*, fit: bool = True, name: str = "db", touches: tuple[str, ...] = ()) -> Report:
    """What the peer says while it runs nothing."""
    hierarchy = HierarchyReport(
        register=Register(hierarchy=HierarchyId(name)),
        phase=Phase.STOPPED,
        probed=True,
        eligible=fit,
        resources=(ResourceReport(tag=APP, state=ResourceState.OSU),),
        touches=touches,
    )
    return Report(revision=1, hierarchies=(hierarchy,))
