"""The `track` recovery kit: runs a hierarchy only on a node on which a health check passes.

The agent runs the resource's `health-check` on every node (agent/executor/checks/health_checks.py), and
agent/core/policy/failures/tracking.py acts on the results. The kit itself only records where it is in
service.
"""

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from recovery_kits.linux.marker_kit import MarkerKit


@dataclass(frozen=True, kw_only=True)
class TrackParameters:
    """The parameters of a `track` resource, whose `health-check` table defines the check itself."""

    exclusive: Annotated[
        bool,
        Meta(
            description="Whether only one node at a time is expected to pass the check, as with a database's "
            "primary. A standby that fails it then lowers neither the health state nor its readiness."
        ),
    ] = False


class TrackKit(MarkerKit[TrackParameters]):
    """Follows something that another program manages, such as the primary of a Patroni cluster."""

    kind = "track"
    summary = "runs a hierarchy only on a node that passes a health check, such as a Patroni primary"
    Parameters = TrackParameters
