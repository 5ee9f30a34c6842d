"""The conditions under which a resource passes its check, although clients may be unable to use it.

Such a condition makes the health "degraded", and opens an outage that "may be down". It never makes a service
"down", because other clients may be served. Its subject starts with the resource's tag.
"""

from collections.abc import Iterable

from agent.api.reports import Advice, HierarchyView
from agent.api.reports.condition_view import ConditionView
from agent.health.service_state import interrupts_service

# The ID of each kind's advice. `Kind` is not imported, because it would slow down `kage status`.
_ADVICE = {
    "subnet-unrouted": "route-subnet",
    "certificate-outdated": "replace-certificate",
    "clients-waiting": "restart-frozen",
    "connections-exhausted": "free-connections",
}


def find_client_fault(hierarchy: HierarchyView, conditions: Iterable[ConditionView]) -> ConditionView | None:
    """Return the first of these conditions that concerns a resource which the hierarchy's clients need."""
    faults = (view for view in conditions if view.kind in _ADVICE and view.service == hierarchy.name)
    return next((view for view in faults if interrupts_service(hierarchy.resources, [_tag_of(view)])), None)


def advise(view: ConditionView) -> Advice | None:
    """Return the action that ends one of these conditions, or None for any other condition."""
    if view.kind not in _ADVICE or view.phrase is None:
        return None
    if view.kind == "subnet-unrouted":
        if command := view.phrase.get("command"):
            return Advice(id=_ADVICE[view.kind], command=command)
        values = {"table": str(view.phrase.get("table")), "tag": _tag_of(view)}
        return Advice(id="list-route-table", values={**values}, command="kage config edit")
    command = f"kage restart {_tag_of(view)}" if view.kind == "clients-waiting" else ""
    return Advice(
        id=_ADVICE[view.kind],
        values={"label": _tag_of(view), "node": view.node},
        command=command,
    )


def _tag_of(view: ConditionView) -> str:
    return view.subject.partition("/")[0]
