"""The services that the API exposes. The composition root constructs them."""

from __future__ import annotations

from dataclasses import dataclass

from agent.api.views.drills import Drills
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.forced_quorum import ForcedQuorum
from agent.reconfig.reload import Reloader
from agent.services.approvals import Approvals
from agent.services.backups import BackupSchedule
from agent.services.conditions import ClusterConditions
from agent.services.config_files.service import ConfigFiles
from agent.services.diagnosis.monitor import DiagnosisMonitor
from agent.services.explain import Explainer
from agent.services.health_policies import HierarchyHealth
from agent.services.hosts.service import HostService
from agent.services.inspection import Inspector
from agent.services.name_collision import NameCollisionDetector
from agent.services.pools.coordinator import Coordinator
from agent.services.pools.worker import PoolWorker
from agent.services.scheduled_events import ScheduledEventMonitor
from agent.services.sign_outs import SignOuts
from agent.services.space.monitor import SpaceMonitor
from agent.services.topology import TopologyCollector
from agent.services.what_if import IncidentSimulator


@dataclass(frozen=True, kw_only=True)
class Services:
    """The services of a running agent that the API's routes and reports use."""

    reloader: Reloader
    config_coordinator: ConfigCoordinator
    forced_quorum: ForcedQuorum
    announcements: ScheduledEventMonitor
    collision_detector: NameCollisionDetector
    pools: Coordinator | PoolWorker
    health: HierarchyHealth
    tasks: Approvals
    backups: BackupSchedule
    conditions: ClusterConditions
    config_files: ConfigFiles
    explainer: Explainer
    hosts: HostService
    inspector: Inspector
    topology: TopologyCollector
    planner: IncidentSimulator
    drills: Drills
    sign_outs: SignOuts
    space: SpaceMonitor | None = None  # Every agent has one.
    diagnosis: DiagnosisMonitor | None = None  # Every agent has one.
