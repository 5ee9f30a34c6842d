"""The state of the running agent from which the API builds its reports."""

from collections.abc import Callable
from dataclasses import dataclass

from agent.api.reports.operation_record import OperationRecord
from agent.aws.metadata import Machine
from agent.comm.comm import Comm
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.node import Node
from agent.moves.client_paths.monitor import ClientPathMonitor
from agent.process.footprint import Footprint
from agent.readiness.checker import Readiness
from agent.runtime.notice_replication import NoticeReplicator
from agent.storage.notice_log import NoticeLog


@dataclass(frozen=True, kw_only=True)
class ReportSource:
    """The components of the running agent that reports are built from.

    Reports need more detail about the core than the read-only `ClusterView` offers.
    """

    me: NodeId
    version: str
    build: int
    node: Node
    comm: Comm
    notices: NoticeLog
    history: NoticeReplicator
    readiness: Readiness
    client_paths: ClientPathMonitor
    get_config: Callable[[], Config]
    progress_of: Callable[[Tag], str]  # Returns the progress of a resource's running action.
    footprint_of: Callable[[HierarchyId, Tag], Footprint | None] = lambda _name, _tag: None
    list_operations: Callable[[], list[OperationRecord]] = list
    machine: Callable[[], Machine | None] = lambda: None  # Returns the cached identity of the EC2 instance.

    @property
    def config(self) -> Config:
        """Return the active configuration."""
        return self.get_config()
