"""Status reports and their expected verdicts, shared by the verdict tests and the console's page tests."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import structs

from agent.api.reports import (
    ArbiterView,
    HierarchyView,
    MaintenanceView,
    ReachView,
    ResourceOnNode,
    ResourceView,
    Saying,
    StatusReport,
    WaitView,
)
from tests.api.example_reports import hierarchy, peer, resources, status

BROKEN = {"fs-dir1": ResourceOnNode(state="OSF", why="exited with 1")}
ALONE = {
    **{each.tag: ResourceOnNode(state="ISP") for each in resources()},
    "ip-vip": ResourceOnNode(state="OSU", why="an operator stopped it alone"),
}
LOST, LEFT = peer("lost", "dead", []), peer("left", "dead", [])
STOPPED = resources("OSU", "OSU")
MIRRORED = [structs.replace(each, replicated=not each.depends_on) for each in STOPPED]
UNMADE = hierarchy(None, ("stopped", "stopped"), why_not=("no copy", "no copy"), tree=MIRRORED)
NIGHT = 1_795_000_090.0
NIGHT_VALUE = "1795000090"  # `END_TIME` in the form of a message value.
UPKEEP = MaintenanceView(until_time=NIGHT, since_time=NIGHT - 60, why="new disks")


class Case(NamedTuple):
    """A status report and the verdict that is expected for its hierarchy."""

    report: StatusReport
    tone: str
    messages: list[Saying]  # The headline, followed by the reasons.
    commands: tuple[str, ...] = ()  # The commands that the advice recommends.


def saying(id_: str, /, **values: str | list[str]) -> Saying:
    """Return one message of a verdict."""
    return Saying(id=id_, values=values)


def waits(reason: str, **more: object) -> StatusReport:
    """Return a status in which the owner db-02 is lost and db-01 waits to take over because of `reason`."""
    wait = WaitView(reason=reason, lost=["db-02"], **more)  # type: ignore[arg-type]  # WaitView fields
    phases, whys = ("stopped", "unknown"), ("", "it is lost")
    view = hierarchy("db-02", phases, why_not=whys, waits=(wait, None), tree=resources("OSU", "unknown"))
    return status(view, LOST)


def in_sync(view: HierarchyView, *nodes: str) -> HierarchyView:
    """Return `view` with `nodes` as its in-sync replicas."""
    return structs.replace(view, in_sync=list(nodes))


def reaching(*reached: int) -> HierarchyView:
    """Return a hierarchy in which each node reaches the given number of its three reachability targets."""
    view = hierarchy()
    nodes = {
        name: structs.replace(on, reach=ReachView(reached=count, asked=3))
        for (name, on), count in zip(view.nodes.items(), reached, strict=True)
    }
    return structs.replace(view, nodes=nodes)


def batch(state: str, action: str | None = None, why: str = "") -> list[ResourceView]:
    """Return the reference resources with the additional resource `batch`, on which no other resource
    depends.
    """
    nodes = {
        "db-01": ResourceOnNode(state=state, action=action, why=why),
        "db-02": ResourceOnNode(state="OSU"),
    }
    return [ResourceView(tag="batch", kit="generic", depends_on=["ip-vip"], nodes=nodes), *resources()]


def drained(view: HierarchyView) -> StatusReport:
    """Return a status in which db-01 is in maintenance and its hierarchies must move to other nodes."""
    report = status(view)
    maintenance = structs.replace(UPKEEP, moves=True)
    nodes = [
        structs.replace(node, maintenance=maintenance if node.name == "db-01" else None)
        for node in report.nodes
    ]
    return structs.replace(report, nodes=nodes)


CASES = {
    "all is well": Case(
        status(), "ok", [saying("in-service", node="db-01"), saying("standby", nodes=["db-02"])]
    ),
    "an operator stopped a resource alone": Case(
        status(hierarchy(tree=resources(ALONE))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("stopped", tags=["ip-vip"]),
            saying("standby", nodes=["db-02"]),
        ],
        ("kage start ip-vip",),
    ),
    "a resource is being repaired": Case(
        status(hierarchy(tree=batch("OSF", "recover"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("repairing", tags=["batch"]),
            saying("standby", nodes=["db-02"]),
        ],
    ),
    "the standby that is asked doesn't reach the arbiter": Case(
        structs.replace(status(), node="db-02", arbiter=ArbiterView(kind="s3", trouble="slow", needed=True)),
        "warning",
        [saying("in-service", node="db-01"), saying("no-standby"), saying("no-arbiter", node="db-02")],
        ("kage check",),
    ),
    "the standby has told the owner that it doesn't reach the arbiter": Case(
        structs.replace(
            status(other=structs.replace(peer(), lacks_arbiter=True)),
            arbiter=ArbiterView(kind="s3", needed=True),
        ),
        "warning",
        [saying("in-service", node="db-01"), saying("no-standby"), saying("no-arbiter", node="db-02")],
        ("kage check",),
    ),
    "the other node is lost": Case(
        status(hierarchy(phases=("running", "unknown"), why_not=("", "it is lost")), LOST),
        "warning",
        [saying("in-service", node="db-01"), saying("no-standby"), saying("lost", node="db-02")],
    ),
    "the other node's agent was stopped": Case(
        status(hierarchy(phases=("running", "unknown"), why_not=("", "its agent was stopped")), LEFT),
        "warning",
        [saying("in-service", node="db-01"), saying("no-standby"), saying("left", node="db-02")],
        ("systemctl start kagemusha",),
    ),
    "it failed on the other node": Case(
        status(hierarchy(why_not=("", "fs-dir1 failed there"), tree=resources("ISP", BROKEN))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("last-resort", node="db-02", owner="db-01"),
            saying("failed-there", node="db-02", tags=["fs-dir1"]),
        ],
        ("kage recover fs-dir1",),
    ),
    "the other copy lacks writes": Case(
        status(in_sync(hierarchy(why_not=("", "its copy lacks writes")), "db-01")),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("no-standby"),
            saying("lacks-writes", node="db-02", in_sync=["db-01"]),
        ],
        ("kage mirror status",),
    ),
    "the other node can't for a reason of its own": Case(
        status(hierarchy(why_not=("", "its machine is stopping"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("no-standby"),
            saying("unfit", node="db-02", why="its machine is stopping"),
        ],
        ("kage events --limit 100",),
    ),
    "the other node is cut off at its back": Case(
        status(reaching(3, 0)),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("standby", nodes=["db-02"]),
            saying("reaches-less", node="db-02", reached="0", asked="3"),
        ],
        ("kage explain groupware",),
    ),
    "both nodes miss a target": Case(
        status(reaching(2, 2)), "ok", [saying("in-service", node="db-01"), saying("standby", nodes=["db-02"])]
    ),
    "it is in maintenance": Case(
        status(structs.replace(hierarchy(), maintenance=UPKEEP)),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("maintenance", until=NIGHT_VALUE),
            saying("told", why="new disks"),
        ],
        ("kage maintenance off groupware",),
    ),
    "it is stopped for maintenance": Case(
        status(
            structs.replace(
                hierarchy(None, ("stopped", "stopped"), why_not=("stopped", "stopped"), tree=STOPPED),
                maintenance=structs.replace(UPKEEP, stops=True, why=""),
            )
        ),
        "off",
        [saying("not-in-service"), saying("maintenance", until=NIGHT_VALUE)],
        ("kage maintenance off groupware",),
    ),
    "its owner is lost in maintenance": Case(
        status(structs.replace(waits("maintenance").hierarchies[0], maintenance=UPKEEP), LOST),
        "down",
        [
            saying("not-in-service"),
            saying("maintenance", until=NIGHT_VALUE),
            saying("told", why="new disks"),
        ],
        ("kage in-service groupware", "kage maintenance off groupware"),
    ),
    "the other node is in maintenance": Case(
        status(hierarchy(why_not=("", "it is in maintenance")), structs.replace(peer(), maintenance=UPKEEP)),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("no-standby"),
            saying("node-maintenance", node="db-02", until=NIGHT_VALUE),
        ],
        ("kage maintenance off db-02",),
    ),
    "its node is in maintenance, and no other can take it yet": Case(
        drained(hierarchy(why_not=("", "its disk is full"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("no-standby"),
            saying("unfit", node="db-02", why="its disk is full"),
            saying("node-maintenance", node="db-01", until=NIGHT_VALUE),
            saying("told", why="new disks"),
            saying("to-move", node="db-01"),
        ],
        ("kage events --limit 100", "kage maintenance off db-01"),
    ),
    "something isn't watched": Case(
        status(hierarchy(tree=batch("ISU"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("unwatched", tags=["batch"]),
            saying("standby", nodes=["db-02"]),
        ],
    ),
    "a state isn't known": Case(
        status(hierarchy(tree=batch("unknown"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("unsure", tags=["batch"]),
            saying("standby", nodes=["db-02"]),
        ],
    ),
    "a new resource is being restored": Case(
        status(hierarchy(tree=batch("unknown", "restore"))), "moving", [saying("starting", node="db-01")]
    ),
    "a restore is repeated, since nobody knows how it ended": Case(
        status(hierarchy(tree=batch("unknown", "restore", "EC2 doesn't answer"))),
        "warning",
        [
            saying("in-service", node="db-01"),
            saying("unsure", tags=["batch"]),
            saying("standby", nodes=["db-02"]),
        ],
    ),
    "what nothing else needs has failed": Case(
        status(hierarchy(tree=batch("OSF"))),
        "warning",
        [saying("damaged", node="db-01", tags=["batch"])],
        ("kage recover batch",),
    ),
    "it failed with nowhere to go": Case(
        status(
            hierarchy("db-01", ("starting", "unknown"), why_not=("", "it is lost"), tree=resources(BROKEN)),
            LOST,
        ),
        "down",
        [saying("failed", node="db-01", tags=["fs-dir1"]), saying("lost", node="db-02")],
        ("kage recover fs-dir1",),
    ),
    "it can't be stopped": Case(
        status(hierarchy("db-01", ("stuck", "stopped"), tree=resources(BROKEN))),
        "down",
        [saying("stuck", node="db-01", tags=["fs-dir1"])],
        ("kage recover fs-dir1",),
    ),
    "it starts": Case(
        status(hierarchy("db-02", ("stopped", "starting"), tree=STOPPED)),
        "moving",
        [saying("starting", node="db-02")],
    ),
    "it stops": Case(
        status(hierarchy("db-01", ("stopping", "stopped"))), "moving", [saying("stopping", node="db-01")]
    ),
    "its owner begins soon": Case(
        status(hierarchy("db-01", ("stopped", "stopped"), tree=STOPPED)),
        "moving",
        [saying("stopped", node="db-01")],
    ),
    "its owner looks whether it runs": Case(
        status(hierarchy("db-01", ("probing", "stopped"), tree=STOPPED)),
        "moving",
        [saying("probing", node="db-01")],
    ),
    "an operator stopped it": Case(
        status(hierarchy(None, ("stopped", "stopped"), held=True, tree=STOPPED)),
        "off",
        [saying("held")],
        ("kage in-service groupware",),
    ),
    "a worker without an instance of a pool": Case(
        structs.replace(
            status(hierarchy(None, ("stopped", "stopped"), held=True, tree=STOPPED)), pools=["groupware"]
        ),
        "off",
        [saying("no-instance")],
        ("kage pools",),
    ),
    "nobody owns it yet": Case(
        status(hierarchy(None, ("stopped", "stopped"), tree=STOPPED)), "moving", [saying("not-in-service")]
    ),
    "nobody can own it": Case(
        status(
            hierarchy(None, ("stopped", "unknown"), why_not=("its disk is gone", "?"), tree=STOPPED),
            peer("never-heard", "dead", []),
        ),
        "down",
        [
            saying("not-in-service"),
            saying("unfit", node="db-01", why="its disk is gone"),
            saying("never-heard", node="db-02"),
        ],
        ("kage events --limit 100",),
    ),
    "its mirror hasn't been created": Case(
        status(UNMADE),
        "down",
        [
            saying("not-in-service"),
            saying("unfit", node="db-01", why="no copy"),
            saying("unfit", node="db-02", why="no copy"),
        ],
        ("kage mirror status",),
    ),
    "no copy is known, and a node that may have one isn't heard": Case(
        status(UNMADE, peer("never-heard", "dead", [])),
        "down",
        [
            saying("not-in-service"),
            saying("unfit", node="db-01", why="no copy"),
            saying("never-heard", node="db-02"),
        ],
        ("kage events --limit 100",),
    ),
    "its owner is lost": Case(
        status(hierarchy("db-02", ("stopped", "unknown"), why_not=("", "it is lost"), tree=STOPPED), LOST),
        "moving",
        [saying("owner-lost", node="db-02")],
    ),
    "its owner is lost, and nobody can take over": Case(
        status(
            in_sync(hierarchy("db-02", ("stopped", "unknown"), why_not=("?", "?"), tree=STOPPED), "db-02"),
            LOST,
        ),
        "down",
        [
            saying("silent", node="db-02"),
            saying("lost", node="db-02"),
            saying("lacks-writes", node="db-01", in_sync=["db-02"]),
        ],
        ("kage mirror status",),
    ),
    "its owner's agent was stopped": Case(
        status(
            hierarchy("db-02", ("stopped", "unknown"), why_not=("", "?"), tree=STOPPED, unattended=True), LEFT
        ),
        "warning",
        [saying("left-running", node="db-02")],
        ("systemctl start kagemusha", "kage in-service groupware --owner-is-off db-02"),
    ),
    "its owner was removed": Case(
        status(hierarchy("db-03", ("stopped", "stopped"), tree=STOPPED)),
        "down",
        [saying("owner-removed", node="db-03")],
        ("kage in-service groupware --owner-is-off db-03",),
    ),
    "an operator is asked": Case(
        waits("confirming"),
        "asks",
        [saying("confirming", node="db-01", lost=["db-02"])],
        ("kage confirm groupware yes",),
    ),
    "an operator is asked, and db-01 takes over without an answer": Case(
        waits("confirming", default=True, default_time=NIGHT),
        "asks",
        [
            saying("confirming", node="db-01", lost=["db-02"]),
            saying("answer-yes", node="db-01", lost=["db-02"], at=NIGHT_VALUE),
        ],
        ("kage confirm groupware yes",),
    ),
    "an operator is asked, and without an answer nothing happens": Case(
        waits("confirming", default=False, default_time=NIGHT),
        "asks",
        [
            saying("confirming", node="db-01", lost=["db-02"]),
            saying("answer-no", node="db-01", lost=["db-02"], at=NIGHT_VALUE),
        ],
        ("kage confirm groupware yes",),
    ),
    "an operator said no": Case(
        waits("confirming", answered=False),
        "unknown",
        [saying("silent", node="db-02"), saying("declined", node="db-01", lost=["db-02"])],
        ("kage confirm groupware yes",),
    ),
    "an operator said yes": Case(
        waits("confirming", answered=True), "moving", [saying("waiting", node="db-01", lost=["db-02"])]
    ),
    "the lost node is being fenced": Case(
        waits("fencing"),
        "moving",
        [saying("fencing", node="db-01", lost=["db-02"])],
        ("kage in-service groupware --owner-is-off db-02",),
    ),
    "fencing fails": Case(
        waits("fencing", why="ec2: UnauthorizedOperation"),
        "down",
        [saying("fencing", node="db-01", lost=["db-02"]), saying("told", why="ec2: UnauthorizedOperation")],
        ("kage in-service groupware --owner-is-off db-02",),
    ),
    "the next node is cut off": Case(
        waits("isolated"),
        "unknown",
        [saying("silent", node="db-02"), saying("isolated", node="db-01", lost=["db-02"])],
        ("kage check",),
    ),
    "too few voters are there": Case(
        waits("votes", lack="unreached"),
        "unknown",
        [saying("silent", node="db-02"), saying("unreached", node="db-01", lost=["db-02"])],
        ("kage explain groupware",),
    ),
    "a majority was asked, and votes for another": Case(
        waits("votes"),
        "unknown",
        [saying("silent", node="db-02"), saying("votes", node="db-01", lost=["db-02"])],
        ("kage explain groupware",),
    ),
    "the next node's vote is still promised": Case(
        waits("promised"), "moving", [saying("waiting", node="db-01", lost=["db-02"])]
    ),
    "the arbiter's vote is still the lost owner's": Case(
        waits("votes", lack="arbiter_bound"),
        "unknown",
        [saying("silent", node="db-02"), saying("arbiter_bound", node="db-01", lost=["db-02"])],
        ("kage explain groupware",),
    ),
    "a newer agent waits for something new": Case(
        waits("moonrise"), "moving", [saying("waiting", node="db-01", lost=["db-02"])]
    ),
}
