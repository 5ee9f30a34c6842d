"""Example reports of the reference cluster with a mirror below its filesystem, for each state of the
replicas.
"""

from typing import Any

import msgspec
from msgspec import structs

from agent.api.reports import AnswerReport, CopyView, NodeView, ResourceOnNode, ResourceView, StatusReport
from tests.api.example_reports import hierarchy, peer, resources, status

TAG = "mirror-dir1"
GIB = 1 << 30
DISK = "/dev/disk/by-id/nvme-vol1"


def mirrored(
    *in_sync: str,
    owner: str | None = "db-01",
    phases: tuple[str, str] = ("running", "stopped"),
    other: NodeView | None = None,
    holds: dict[str, CopyView] | None = None,
) -> StatusReport:
    """Return the status of the reference cluster with a mirror, as seen from db-01.

    `in_sync` names the in-sync replicas according to the register (the replicated ownership record). `holds`
    is the disk content that the kit on each node has reported.
    """
    states = {
        name: ResourceOnNode(state="ISP" if phase == "running" else "OSU")
        for name, phase in zip(("db-01", "db-02"), phases, strict=True)
    }
    above = [structs.replace(resource, nodes=states) for resource in resources()]
    above[-1] = structs.replace(above[-1], depends_on=[TAG])
    mirror = ResourceView(tag=TAG, kit="mirror", depends_on=[], nodes=states, replicated=True)
    here, there = (
        "the node's replica is stale" if in_sync and name not in in_sync else ""
        for name in ("db-01", "db-02")
    )
    view = hierarchy(owner, phases, tree=[*above, mirror], held=owner is None, why_not=(here, there))
    nodes = {
        name: structs.replace(on, copies={TAG: holds[name]}) if holds and name in holds else on
        for name, on in view.nodes.items()
    }
    return status(structs.replace(view, in_sync=list(in_sync), nodes=nodes), other or peer())


def replica_view(holds: str, as_of_time: float | None = None) -> CopyView:
    """Return a mirror kit's report of the content of its local disk."""
    return CopyView(holds=holds, as_of_time=as_of_time)


def lost_peer() -> NodeView:
    """Return the node db-02 in the lost state."""
    return peer("lost", "dead", [])


def kit_details(**details: Any) -> AnswerReport:
    """Return a kit's successful response to a details query, with `details` encoded as JSON."""
    return AnswerReport(accepted=True, text=msgspec.json.encode(details).decode())


def source_details(*, encrypted: Any = True, **leg: Any) -> AnswerReport:
    """Return the details of the mirror kit on the source node. `leg` holds the fields of the leg to db-02."""
    legs = [{"node": "db-02", "address": "10.0.6.4", **leg}]
    disk = {"path": DISK, "state": "ok"}
    of_all = {"mode": "sync", "encrypted": encrypted, "size_bytes": 100 * GIB}
    return kit_details(role="source", legs=legs, disk=disk, **of_all)


def target_details(**disk: Any) -> AnswerReport:
    """Return the details of the mirror kit on a target node. `disk` overrides the fields of its disk."""
    return kit_details(role="target", mode="sync", disk={"path": DISK, "state": "ok", **disk})


COPYING = {
    "state": "copying",
    "percent": 43.2,
    "bytes_left": 57 * GIB,
    "rate_bytes_per_s": 118e6,
    "seconds_left": 518.0,
    "lag_s": 394.0,
    "answer_ms": 4,
}
IN_SYNC = {"state": "in-sync", "last_resync": {"kind": "union", "bytes": 22_020_096, "seconds": 0.8}}
BOTH = mirrored("db-01", "db-02")
ALONE = mirrored("db-01")
HELD = mirrored("db-01", "db-02", owner=None, phases=("stopped", "stopped"))
OLDER = mirrored("db-01", owner=None, phases=("stopped", "stopped"))  # db-02 is stale.
