"""Connect each routes module to the services that it needs."""

from __future__ import annotations

from agent.api.backend import Backend
from agent.api.config_endpoints import ConfigEndpoints
from agent.api.endpoints import Endpoints
from agent.api.history_endpoints import HistoryEndpoints
from agent.api.instance_endpoints import InstanceEndpoints
from agent.api.maintenance import MaintenanceEndpoints
from agent.api.mirror_endpoints import MirrorEndpoints
from agent.api.operations import Guard, Operation
from agent.api.plan_endpoint import PlanEndpoints
from agent.api.pool_endpoints import PoolEndpoints
from agent.api.rights import Rights
from agent.api.task_endpoints import TaskEndpoints


def operations(backend: Backend, api: Endpoints) -> tuple[Operation, ...]:
    """Return every operation of one socket. `api.believed` means that its callers are root on this node."""
    reports, core, services = backend.reports, backend.core, backend.services
    within, rights = api.within_limit, Rights(reports)
    guard: Guard = (lambda endpoint, _verbs=None: endpoint) if api.believed else rights.guard
    return (
        *api.operations(),
        *rights.operations(within),
        *TaskEndpoints(services.tasks).operations(within),
        *HistoryEndpoints(reports).operations(within),
        *MaintenanceEndpoints(reports, core).operations(within),
        *PlanEndpoints(reports, services.drills).operations(within, guard),
        *MirrorEndpoints(reports, core, believed=api.believed).operations(within, guard),
        *PoolEndpoints(reports, core).operations(within),
        *InstanceEndpoints(services.pools, believed=api.believed).operations(within),
        *ConfigEndpoints(reports, services.reloader, services.applying).operations(within, guard),
    )
