"""The report type for the inputs of the health state that come from other nodes."""

from collections.abc import Sequence

import msgspec

from agent.api.reports.balancers import PoolReport
from agent.api.reports.commands import TaskView
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.mirrors import MirrorReport
from agent.api.reports.pools import PoolShown


class Evidence(msgspec.Struct, frozen=True):
    """The reports that the health state needs besides the status, and that other nodes must be asked for."""

    balancers: Sequence[PoolReport] = ()
    pools: Sequence[PoolShown] = ()
    tasks: Sequence[TaskView] = ()
    mirrors: Sequence[MirrorReport] = ()  # Only the details of each source are needed.
    conditions: Sequence[ConditionView] = ()  # The active conditions of the other nodes.
    unreported: Sequence[str] = ()  # The live peers that did not report their conditions.


class EvidenceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The evidence as collected by one node."""

    node: str
    evidence: Evidence
