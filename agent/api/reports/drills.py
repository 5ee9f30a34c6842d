"""Report types for `kage drill`, which tests a failure or a switchover in the live cluster."""

import msgspec

from agent.api.reports.history import TimelineReport
from agent.api.reports.plans import PlannedHierarchy, PlanWanted

DRILL_HOLD_MS = 10_000


class DrillWanted(PlanWanted):
    """The request body to start a drill."""

    force: bool = False  # Start the drill even if the cluster would lose quorum.
    back: bool = False  # Return the hierarchies to their original nodes afterwards.
    timeout_ms: int = 300_000  # The time limit for the takeover, and again for the switchback.
    hold_ms: int = DRILL_HOLD_MS  # How long the cluster waits after the takeover before it undoes the drill.


class DrilledHierarchy(msgspec.Struct, frozen=True, kw_only=True):
    """The measured result of a drill for one hierarchy, together with the predicted result."""

    planned: PlannedHierarchy
    reached: bool  # The hierarchy came into service on the predicted node.
    text: str  # The hierarchy's location, or the reason why it is not in service.
    out_ms: int  # Downtime, computed from the events of all nodes.
    timeline: TimelineReport | None = None  # The timeline of the node that took over.
    # With --back: "" if the hierarchy returned to its original node, otherwise the reason why it did not.
    returned: str | None = None


class DrillReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one drill (a failure or switchover test in the live cluster)."""

    event: str
    name: str
    start_time: float
    hierarchies: list[DrilledHierarchy]
    # Longest gap in the responses to a test client. None if no client was run.
    client_out_ms: int | None = None
    node: str = ""  # The node that stores this report.
    picture: str = ""  # Path of the SVG chart on that node. The report is stored in the same directory.
    user: str = ""  # The user who requested the drill.


class DrillsReport(msgspec.Struct, frozen=True, kw_only=True):
    """The most recent drill reports of all nodes, newest first."""

    drills: list[DrillReport]
    silent: dict[str, str] = {}  # Nodes whose reports could not be fetched, each with the reason.
