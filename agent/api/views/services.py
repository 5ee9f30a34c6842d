"""The services that the API exposes. The composition root constructs them."""

from __future__ import annotations

from dataclasses import dataclass

from agent.api.views.drills import Drills
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.reload import Reloader
from agent.services.approvals import Tasks
from agent.services.explain import Explaining
from agent.services.health_policies import HierarchyHealth
from agent.services.name_collision import OnlyCluster
from agent.services.pools.coordinator import Coordinator
from agent.services.pools.worker import WorkerDuty
from agent.services.scheduled_events import Announcements
from agent.services.what_if import Planning


@dataclass(frozen=True, kw_only=True)
class Services:
    """The services of a running agent that the API's routes and reports use."""

    reloader: Reloader
    applying: ConfigCoordinator
    announcements: Announcements
    only_cluster: OnlyCluster
    pools: Coordinator | WorkerDuty
    health: HierarchyHealth
    tasks: Tasks
    explaining: Explaining
    planning: Planning
    drills: Drills
