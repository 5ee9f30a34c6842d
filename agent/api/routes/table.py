"""Connect each routes module to the services that it needs."""

from __future__ import annotations

from agent.api.routes.auth import Rights
from agent.api.routes.backend import Backend
from agent.api.routes.balancers import PoolEndpoints
from agent.api.routes.cluster import Endpoints
from agent.api.routes.config import ConfigEndpoints
from agent.api.routes.history import HistoryEndpoints
from agent.api.routes.instances import InstanceEndpoints
from agent.api.routes.maintenance import MaintenanceEndpoints
from agent.api.routes.mirrors import MirrorEndpoints
from agent.api.routes.openapi import Guard, Operation
from agent.api.routes.plan import PlanEndpoints
from agent.api.routes.tasks import TaskEndpoints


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
