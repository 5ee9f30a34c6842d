"""Builds the API's route table by connecting each group of endpoints to the services that it needs."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from agent.api.routes.auth import AdminAuth
from agent.api.routes.backend import Backend
from agent.api.routes.balancers import BalancerEndpoints
from agent.api.routes.cluster import ClusterEndpoints
from agent.api.routes.config import ConfigEndpoints
from agent.api.routes.config_files import FileEndpoints
from agent.api.routes.forms import FormEndpoints
from agent.api.routes.history import HistoryEndpoints
from agent.api.routes.hosts import HostEndpoints
from agent.api.routes.inspection import InspectionEndpoints
from agent.api.routes.instances import InstanceEndpoints
from agent.api.routes.maintenance import MaintenanceEndpoints
from agent.api.routes.mirrors import MirrorEndpoints
from agent.api.routes.openapi import Guard, Operation, console_get
from agent.api.routes.operation_records import RecordEndpoints
from agent.api.routes.plan import PlanEndpoints
from agent.api.routes.protection import ProtectionEndpoints
from agent.api.routes.quorum import QuorumEndpoints
from agent.api.routes.tasks import TaskEndpoints
from agent.api.transport.responses import to_json
from agent.system.backup_view import Backup


def operations(backend: Backend, api: ClusterEndpoints) -> tuple[Operation, ...]:
    """Return all API operations for one socket.

    If `api.privileged` is set, the socket's callers are root on this node and need no admin token.
    """
    reports, core, services = backend.reports, backend.core, backend.services
    with_timeout, admin_auth = api.with_timeout, AdminAuth(reports, services.sign_outs)
    guard: Guard = (lambda endpoint, _verbs=None: endpoint) if api.privileged else admin_auth.guard

    async def list_backups(_request: Request) -> Response:
        return to_json(services.backups.backups())

    return (
        *api.operations(),
        *admin_auth.operations(with_timeout),
        *TaskEndpoints(services.tasks).operations(with_timeout),
        *HistoryEndpoints(backend).operations(with_timeout),
        *InspectionEndpoints(reports, services.inspector).operations(with_timeout, guard),
        *MaintenanceEndpoints(reports, core, services.pools, privileged=api.privileged).operations(
            with_timeout
        ),
        *PlanEndpoints(reports, services.drills).operations(with_timeout, guard, api.with_check_timeout),
        *MirrorEndpoints(reports, core, privileged=api.privileged).operations(with_timeout, guard),
        console_get("/v1/backups", list_backups, "List the backups of scheduled hierarchies", list[Backup]),
        *BalancerEndpoints(reports, core).operations(with_timeout),
        *InstanceEndpoints(services.pools, privileged=api.privileged).operations(with_timeout),
        *backend.sequences.operations(with_timeout),
        *FileEndpoints(services.config_files).operations(),
        *HostEndpoints(services.hosts).operations(),
        *RecordEndpoints(core).operations(),
        *FormEndpoints(reports, services.hosts).operations(guard),
        *ProtectionEndpoints(reports, services.hosts).operations(guard),
        *QuorumEndpoints(services.forced_quorum).operations(),
        *ConfigEndpoints(reports, services.reloader, services.config_coordinator).operations(
            with_timeout, guard
        ),
    )
