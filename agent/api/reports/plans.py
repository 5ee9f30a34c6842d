"""Request and report types for `kage plan`, which simulates an event and predicts its effect."""

from typing import Any, Literal

import msgspec

from agent.api.reports.history import TimelineStep

EventName = Literal["node-lost", "path-lost", "resource-failed", "in-service", "leave", "upgrade"]
ENDLESS_MS = (
    2**31 - 1
)  # The downtime of clients that lose a hierarchy permanently, although it keeps running.


class PlanWanted(msgspec.Struct, forbid_unknown_fields=True):
    """The request body that specifies the event to simulate, or to cause in a drill."""

    event: EventName
    name: str  # The affected node, comm path, resource or hierarchy. For "upgrade", the package file.
    node: str | None = None  # For "in-service", the destination node.


class PlanStep(TimelineStep, frozen=True, kw_only=True):
    """One predicted step of a simulated event, drawn as a bar in the timeline chart."""

    node: str
    # Number of measurements behind the duration. 0 means that the duration is an estimate.
    measured: int | None = None


class PlannedHierarchy(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a simulated event on one hierarchy."""

    hierarchy: str
    before: str | None  # The node on which the hierarchy is in service, or None if there is none.
    after: str | None
    out_ms: int  # Predicted downtime. It does not end if `after` is None, or if it is `ENDLESS_MS`.
    why_not: str = ""  # The reason why the hierarchy would not be in service on any node afterwards.
    steps: list[PlanStep] = []


class InterruptionView(msgspec.Struct, frozen=True, kw_only=True):
    """One way in which a configuration change affects clients."""

    name: str  # The hierarchy or the managed pool.
    # "lost" does not end, "outage" ends by itself, and "reset" breaks only the open connections.
    kind: Literal["lost", "outage", "reset"]
    text: str
    phrase: dict[str, Any]  # The translatable form of `text`.


class TakenAddressView(msgspec.Struct, frozen=True, kw_only=True):
    """A virtual IP address that a configuration change adds, but that is already in use."""

    tag: str  # The resource that would add the address.
    address: str
    text: str  # The evidence, which names the address and its user.
    phrase: dict[str, Any]  # The translatable form of `text`.


class PlanReport(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a simulated event or configuration change on the hierarchies."""

    event: str
    name: str
    refused: str = ""  # The reason why the simulated command would be rejected.
    hierarchies: list[PlannedHierarchy]
    remarks: list[str] = []  # Other obstacles and side effects.
    quorum_loss: str = ""  # The reason why the event would cost quorum. The command then needs `--force`.
    # The reason why a node that would take over fails its checks. A command then needs `--force`.
    unready_target: str = ""
    obstacles: str = ""  # The reason why the stop on the owner would fail. A command then needs `--force`.
    # The effects of a configuration change on clients. None for other events.
    interruptions: list[InterruptionView] | None = None
    # The addresses in use that a configuration change adds. The command then needs `--force`.
    taken_addresses: list[TakenAddressView] | None = None
    phrase: dict[str, Any] | None = None  # The translatable form of `refused`, if it has one.
