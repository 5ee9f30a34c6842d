"""Example reports of a load balancer and a managed pool in the reference cluster."""

from typing import Any

from msgspec import structs

from agent.api.reports import ResourceView, StatusReport
from agent.api.reports.pools import InstanceView, PoolShown

FIRST, SECOND = "10.0.3.21:8080", "10.0.6.21:8080"


def with_balancer(status: StatusReport) -> StatusReport:
    """Return `status` with the load balancer resource lb-web added to its first hierarchy."""
    view = status.hierarchies[0]
    balancer = ResourceView(tag="lb-web", kit="haproxy", depends_on=[], nodes=view.resources[0].nodes)
    return structs.replace(status, hierarchies=[structs.replace(view, resources=[*view.resources, balancer])])


def balancer_details(state: str = "up", why: str = "") -> dict[str, Any]:
    """Return a load balancer kit's details of a pool whose second backend is in `state`."""
    busy = {"name": FIRST, "state": "up", "under_way": 3, "at_once": 50, "total": 1200, "answer_ms": 41}
    members = [busy, {"name": SECOND, "state": state, "why": why, "weight_percent": 50}]
    orders = {"name": "orders", "importance": 1, "goal_ms": 1250, "requests": 100, "lately_percent": 99}
    orders |= {"wait_ms": 12, "service_ms": 140}
    others = {"requests": 900, "refused": 300, "in_time": 500}
    traffic = {"waiting": 2, "rules": {"closed": False}, "classes": [orders, others]}
    return {"pool": "shop", "members": members, **traffic}


def managed_pool(why: str = "", **more: Any) -> PoolShown:
    """Return a managed pool with one instance in each of the states up, failed, down and lost."""
    instances = [
        InstanceView(node="app-01", belongs=True, state="up", cpu=0.48, memory_free_mib=2210),
        InstanceView(node="app-02", belongs=True, state="failed", why=why, cpu=0.12, memory_free_mib=1930),
        InstanceView(node="app-03", belongs=False, state="down", cpu=0.03, memory_free_mib=3411),
        InstanceView(node="app-04", belongs=False, state="lost", stopped=True),
    ]
    settings: dict[str, Any] = {"mode": "supervised", "least": 2, "most": 3, "planned_by": "db-01"}
    return PoolShown(name="shop", instances=instances, **settings | more)
