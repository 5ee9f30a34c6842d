"""Builds the API's route table by connecting each group of endpoints to the services that it needs."""

from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports.backup_view import Backup
from agent.api.transport.responses import to_json
from agent.server.backend.backend import Backend
from agent.server.openapi import Guard, Operation, console_get
from agent.server.routes.auth import AdminAuth
from agent.server.routes.balancers import BalancerEndpoints
from agent.server.routes.cluster import ClusterEndpoints
from agent.server.routes.config import ConfigEndpoints
from agent.server.routes.config_files import FileEndpoints
from agent.server.routes.forms import FormEndpoints
from agent.server.routes.history import HistoryEndpoints
from agent.server.routes.hosts import HostEndpoints
from agent.server.routes.inspection import InspectionEndpoints
from agent.server.routes.instances import InstanceEndpoints
from agent.server.routes.maintenance import MaintenanceEndpoints
from agent.server.routes.mirrors import MirrorEndpoints
from agent.server.routes.operation_records import RecordEndpoints
from agent.server.routes.plan import PlanEndpoints
from agent.server.routes.protection import ProtectionEndpoints
from agent.server.routes.quorum import QuorumEndpoints
from agent.server.routes.tasks import TaskEndpoints
from agent.server.routes.versions import VersionEndpoints


def operations(backend: Backend, api: ClusterEndpoints) -> tuple[Operation, ...]:
    """Return all API operations for one socket.

    If `api.privileged` is set, the socket's callers are root on this node and need no admin token.
    """
    reports, core, services = backend.reports, backend.core, backend.services
    with_timeout, admin_auth = api.with_timeout, AdminAuth(reports, services.sign_outs)
    guard: Guard = (lambda endpoint, _verbs=None: endpoint) if api.privileged else admin_auth.guard

    async def list_backups(_request: Request) -> Response:
        return to_json(await services.backups.cluster_backups())

    config = ConfigEndpoints(reports, services.reloader, services.config_coordinator)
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
        *config.operations(with_timeout, guard),
        *VersionEndpoints(reports, services.config_coordinator, config).operations(guard),
    )
