"""A standby peer's report, for tests that use the single-node `Host` harness."""

from agent.core.enums import Phase, ResourceState
from agent.core.ids import HierarchyId
from agent.core.messages import (
    HierarchyReport,
    Register,
    Report,
    ResourceReport,
)
from tests.core.host import APP


def standby(*, eligible: bool = True, name: str = "db", touches: tuple[str, ...] = ()) -> Report:
    """Return the report of a peer that has the hierarchy stopped."""
    hierarchy = HierarchyReport(
        register=Register(hierarchy=HierarchyId(name)),
        phase=Phase.STOPPED,
        probed=True,
        eligible=eligible,
        resources=(ResourceReport(tag=APP, state=ResourceState.OSU),),
        touches=touches,
    )
    return Report(revision=1, hierarchies=(hierarchy,))
