"""Reports and terminal input for the tests of the mirror commands."""

import dataclasses
import io

from msgspec import structs

from agent.api.reports import CopyView, StatusReport
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import TrustReplica
from tests.api.mirror_reports import TAG, lost_peer, mirrored

ALONE = mirrored("db-01")
NOT_CREATED = mirrored(owner=None, phases=("stopped", "stopped"))
TRUST_FIRST_REPLICA = TrustReplica(
    hierarchy=HierarchyId("groupware"), node=NodeId("db-01"), first=True, lose_writes_of=()
)
FORCE = dataclasses.replace(TRUST_FIRST_REPLICA, first=False, lose_writes_of=(NodeId("db-02"),))


class TerminalInput(io.StringIO):
    """A standard input with prepared text that identifies itself as a terminal."""

    def isatty(self) -> bool:
        return True


def stopped_mirror_status(*in_sync: str, away: bool = False, **holds: CopyView) -> StatusReport:
    """Return the status of a mirror that is out of service.

    `in_sync` names the in-sync replicas, and `holds` gives the disk content that each node's kit reported. If
    `away` is true, db-02 is lost.
    """
    by_node = {name.replace("_", "-"): replica for name, replica in holds.items()}
    other = lost_peer() if away else None
    return mirrored(*in_sync, owner=None, phases=("stopped", "stopped"), other=other, holds=by_node)


def with_second_mirror(status: StatusReport, **holds: CopyView) -> StatusReport:
    """Return `status` with a second mirror, mirror-dir2, added to its hierarchy."""
    (view,) = status.hierarchies
    second = structs.replace(
        next(resource for resource in view.resources if resource.tag == TAG), tag="mirror-dir2"
    )
    nodes = {
        name: structs.replace(on, copies={**on.copies, "mirror-dir2": holds[name.replace("-", "_")]})
        for name, on in view.nodes.items()
    }
    view = structs.replace(view, resources=[*view.resources, second], nodes=nodes)
    return structs.replace(status, hierarchies=[view])
