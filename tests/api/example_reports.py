"""Builders for the API reports of the two-node reference cluster. Arguments override the defaults."""

from itertools import accumulate

from agent.api.reports import (
    EventView,
    HierarchyOnNode,
    HierarchyView,
    NodeView,
    PathView,
    PlannedHierarchy,
    PlanReport,
    PlanStep,
    PlanWanted,
    ResourceOnNode,
    ResourceView,
    StatusReport,
    TimelineReport,
    TimelineStep,
    WaitView,
)

TAGS = ("ip-vip", "route-vip", "cyss_cbgrn", "cyde_5_0", "fs-dir1")  # parents first
KITS = ("ip", "route", "generic", "generic", "filesystem")


def path(
    name: str = "eni-0", state: str = "up", rtt_ms: float | None = 0.82, loss: float | None = 0.0
) -> PathView:
    """Return a comm path from db-01 to db-02."""
    return PathView(
        name=name,
        priority=int(name[-1]) + 1,
        state=state,
        local="10.0.3.4",
        remote="10.0.6.4",
        rtt_ms=rtt_ms,
        loss_percent=loss,
    )


def peer(standing: str = "alive", comm: str = "up", paths: list[PathView] | None = None) -> NodeView:
    """Return the node db-02 as seen from db-01."""
    both = [path("eni-0"), path("eni-1", rtt_ms=1.04)]
    return NodeView(
        name="db-02",
        standing=standing,
        comm=comm,
        paths=both if paths is None else paths,
        config_digest="0123456789ab",
        version="0.8.0",
        keys=["1a2b3c4d"],
    )


def resources(
    here: dict[str, ResourceOnNode] | str = "ISP", there: dict[str, ResourceOnNode] | str = "OSU"
) -> list[ResourceView]:
    """Return the resources of the reference hierarchy, with the states `here` on db-01 and `there` on db-02.

    Each argument is either one state for all resources, or a mapping by tag in which missing tags are OSU.
    """

    def on(node: dict[str, ResourceOnNode] | str, tag: str) -> ResourceOnNode:
        if isinstance(node, str):
            return ResourceOnNode(state=node)
        return node.get(tag, ResourceOnNode(state="OSU"))

    children = [*((tag,) for tag in TAGS[1:]), ()]
    return [
        ResourceView(
            tag=tag, kit=kit, depends_on=list(child), nodes={"db-01": on(here, tag), "db-02": on(there, tag)}
        )
        for tag, kit, child in zip(TAGS, KITS, children, strict=True)
    ]


def hierarchy(
    owner: str | None = "db-01",
    phases: tuple[str, str] = ("running", "stopped"),
    *,
    held: bool = False,
    why_not: tuple[str, str] = ("", ""),
    waits: tuple[WaitView | None, WaitView | None] = (None, None),
    tree: list[ResourceView] | None = None,
    unattended: bool = False,
) -> HierarchyView:
    """Return the hierarchy groupware on db-01 and db-02. A node with a non-empty `why_not` is not
    eligible.
    """
    nodes = zip(("db-01", "db-02"), phases, why_not, waits, strict=True)
    return HierarchyView(
        name="groupware",
        owner=owner,
        term=3,
        held=held,
        switchback="intelligent",
        nodes={
            name: HierarchyOnNode(priority=rank, phase=phase, eligible=not why, why_not=why, waits=wait)
            for rank, (name, phase, why, wait) in enumerate(nodes, 1)
        },
        resources=resources() if tree is None else tree,
        unattended=unattended,
        ranking=[
            name for name, why in zip(("db-01", "db-02"), why_not, strict=True) if name != owner and not why
        ],
    )


def status(
    view: HierarchyView | None = None, other: NodeView | None = None, warnings: list[str] | None = None
) -> StatusReport:
    """Return the status of the reference cluster as seen from db-01. By default the cluster is healthy."""
    peer_view = other or peer()
    local_comm = "up" if peer_view.comm == "up" else "warning"
    local_view = NodeView(
        name="db-01",
        standing="self",
        comm=local_comm,
        config_digest="0123456789ab",
        version="0.8.0",
        keys=["1a2b3c4d"],
    )
    return StatusReport(
        cluster="garoon",
        node="db-01",
        version="0.8.0",
        config_digest="0123456789ab",
        quorum="none",
        time=1_795_000_000.0,
        warnings=warnings or [],
        nodes=[local_view, peer_view],
        hierarchies=[view or hierarchy()],
    )


def move_plan(wanted: PlanWanted) -> PlanReport:
    """Return a plan that moves groupware from db-01 to db-02, regardless of the requested event."""
    steps = [
        PlanStep(name="remove ip-vip", start_ms=0, length_ms=50, node="db-01", measured=0),
        PlanStep(name="ownership", start_ms=50, length_ms=10, node="db-02"),
        PlanStep(name="restore ip-vip", start_ms=60, length_ms=340, node="db-02", measured=3),
    ]
    planned = PlannedHierarchy(hierarchy="groupware", before="db-01", after="db-02", out_ms=400, steps=steps)
    return PlanReport(event=wanted.event, name=wanted.name, hierarchies=[planned])


def event(number: int, severity: str = "info", text: str = "db-02 is alive") -> EventView:
    """Return an event of db-01 about its peer db-02."""
    return EventView(
        id=number,
        time=1_795_000_000.0 + number,
        at_ms=1_000 * number,
        node="db-01",
        kind="peer-alive" if severity == "info" else "peer-lost",
        severity=severity,
        text=text,
        peer="db-02",
    )


def timeline(cause: str, *steps: tuple[str, int], why: str = "") -> TimelineReport:
    """Return a timeline of groupware starting on db-02. Each step is a name and a duration in milliseconds,
    and the steps run in sequence.
    """
    ends_ms = list(accumulate(length for _, length in steps))
    return TimelineReport(
        hierarchy="groupware",
        node="db-02",
        cause=cause,
        why=why,
        start_time=1_795_000_000.0,
        total_ms=ends_ms[-1],
        complete=True,
        steps=[
            TimelineStep(name=name, start_ms=end - length, length_ms=length)
            for (name, length), end in zip(steps, ends_ms, strict=True)
        ],
    )
