"""The state of the running agent from which the API builds its reports."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from agent.comm.comm import Comm
from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from agent.core.node import Node
from agent.runtime.notice_replication import History
from agent.runtime.readiness import Readiness
from agent.storage.notice_log import NoticeLog


@dataclass(frozen=True, kw_only=True)
class ReportSource:
    """The components that reports read. Reports show the core in more detail than `ClusterView` offers."""

    me: NodeId
    version: str
    node: Node
    comm: Comm
    notices: NoticeLog
    history: History
    readiness: Readiness
    get_config: Callable[[], Config]
    progress_of: Callable[[Tag], str]  # of the running action of a resource
    missing_protections: Callable[[], list[str]]  # self-fence timers that are unavailable
    failing_tasks: Callable[[], dict[str, str]]  # the last error of each

    @property
    def config(self) -> Config:
        """The active configuration."""
        return self.get_config()
