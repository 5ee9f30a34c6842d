"""The services that the API exposes. The composition root constructs them."""

from __future__ import annotations

from dataclasses import dataclass

from agent.api.drills import Drills
from agent.runtime.announcements import Announcements
from agent.runtime.applying import Applying
from agent.runtime.explaining import Explaining
from agent.runtime.health import HierarchyHealth
from agent.runtime.onlycluster import OnlyCluster
from agent.runtime.planning import Planning
from agent.runtime.pools.coordinator import Coordinator
from agent.runtime.pools.worker import WorkerDuty
from agent.runtime.reload import Reloader
from agent.runtime.tasks import Tasks


@dataclass(frozen=True, kw_only=True)
class Services:
    """The services of one agent."""

    reloader: Reloader
    applying: Applying
    announcements: Announcements
    only_cluster: OnlyCluster
    pools: Coordinator | WorkerDuty
    health: HierarchyHealth
    tasks: Tasks
    explaining: Explaining
    planning: Planning
    drills: Drills
