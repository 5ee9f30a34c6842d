"""Status reports and their expected verdicts, shared by the verdict tests and the console's page tests."""

from typing import NamedTuple

from msgspec import structs

from agent.api.reports import (
    ArbiterView,
    AuthorityView,
    ClientPathView,
    HierarchyView,
    MaintenanceView,
    MoveView,
    ReachView,
    ResourceOnNode,
    ResourceView,
    Saying,
    SharedFaultView,
    StatusReport,
    WaitView,
)
from agent.api.reports.operation_record import OperationRecord
from agent.core.enums import GROWTH_REASON
from tests.api.example_reports import hierarchy, peer, resources, status

BROKEN = {"fs-dir1": ResourceOnNode(state="OSF", why="exited with 1")}
VIP_STOPPED = {
    **{each.tag: ResourceOnNode(state="ISP") for each in resources()},
    "ip-vip": ResourceOnNode(state="OSU", why="an operator stopped it alone"),
}
LOST, LEFT = peer("lost", "dead", []), peer("left", "dead", [])
STOPPED = resources("OSU", "OSU")
MIRRORED = [structs.replace(each, replicated=not each.depends_on) for each in STOPPED]
MIRROR_NOT_CREATED = hierarchy(None, ("stopped", "stopped"), why_not=("no copy", "no copy"), tree=MIRRORED)
END_TIME = 1_795_000_090.0
END_TIME_VALUE = "1795000090"  # `END_TIME` in the form of a message value.
MAINTENANCE = MaintenanceView(until_time=END_TIME, since_time=END_TIME - 60, why="new disks")


class Case(NamedTuple):
    """A status report and the verdict that is expected for its hierarchy."""

    report: StatusReport
    tone: str
    messages: list[Saying]  # The headline, followed by the reasons.
    commands: tuple[str, ...] = ()  # The commands that the advice recommends.


def verdict_message(id_: str, /, **values: str | list[str]) -> Saying:
    """Return one message of a verdict."""
    return Saying(id=id_, values=values)


def waiting_status(reason: str, **more: object) -> StatusReport:
    """Return a status in which the owner db-02 is lost and db-01 waits to take over because of `reason`."""
    wait = WaitView(reason=reason, lost=["db-02"], **more)  # type: ignore[arg-type]  # WaitView fields
    phases, whys = ("stopped", "unknown"), ("", "it is lost")
    view = hierarchy("db-02", phases, why_not=whys, waits=(wait, None), tree=resources("OSU", "unknown"))
    return status(view, LOST)


def in_sync(view: HierarchyView, *nodes: str) -> HierarchyView:
    """Return `view` with `nodes` as its in-sync replicas."""
    return structs.replace(view, in_sync=list(nodes))


def with_reachability(*reached: int) -> HierarchyView:
    """Return a hierarchy in which each node reaches the given number of its three reachability targets."""
    view = hierarchy()
    nodes = {
        name: structs.replace(on, reach=ReachView(reached=count, asked=3))
        for (name, on), count in zip(view.nodes.items(), reached, strict=True)
    }
    return structs.replace(view, nodes=nodes)


def with_batch_resource(
    state: str, action: str | None = None, why: str = "", *, failover: bool = True
) -> list[ResourceView]:
    """Return the reference resources with the additional resource `batch`, on which no other resource
    depends.
    """
    nodes = {
        "db-01": ResourceOnNode(state=state, action=action, why=why),
        "db-02": ResourceOnNode(state="OSU"),
    }
    return [
        ResourceView(tag="batch", kit="generic", depends_on=["ip-vip"], nodes=nodes, failover=failover),
        *resources(),
    ]


def with_standby(**fields: object) -> StatusReport:
    """Return a status in which the given fields of the hierarchy's state on db-02 are changed."""
    view = hierarchy()
    standby = structs.replace(view.nodes["db-02"], **fields)
    return status(structs.replace(view, nodes={**view.nodes, "db-02": standby}))


def evacuating_status(view: HierarchyView) -> StatusReport:
    """Return a status in which db-01 is in maintenance and its hierarchies must move to other nodes."""
    report = status(view)
    maintenance = structs.replace(MAINTENANCE, moves=True)
    nodes = [
        structs.replace(node, maintenance=maintenance if node.name == "db-01" else None)
        for node in report.nodes
    ]
    return structs.replace(report, nodes=nodes)


def with_client_path(state: str, tag: str = "cyss_cbgrn") -> StatusReport:
    """Return a status in which the path from db-02 to the resource `tag` has the given state."""
    path = ClientPathView(tag=tag, address="10.1.0.10:80", node="db-02", state=state, why="refused")
    view = hierarchy(tree=with_batch_resource("ISP", failover=False))
    return status(structs.replace(view, client_paths=[path]))


def path_message(id_: str, tag: str = "cyss_cbgrn") -> Saying:
    """Return a headline about the path of `with_client_path`."""
    return verdict_message(id_, node="db-01", tag=tag, address="10.1.0.10:80", nodes=["db-02"])


def moving(
    owner: str | None, phase: str, to: str | None, *, planned: bool = True, draining: bool = False
) -> StatusReport:
    """Return a status in which the hierarchy moves to the node `to`, and has `phase` on db-01."""
    view = hierarchy(owner, (phase, "stopped"), tree=STOPPED)
    return status(structs.replace(view, move=MoveView(planned=planned, to=to, draining=draining)))


def with_third_node(view: HierarchyView, **fields: object) -> StatusReport:
    """Return a status with the additional standby db-03, in which the given fields of `view` are changed."""
    return status(structs.replace(view, nodes={**view.nodes, "db-03": view.nodes["db-02"]}, **fields))


IN_SERVICE, STANDBY = verdict_message("in-service", node="db-01"), verdict_message("standby", nodes=["db-02"])
STANDBYS = verdict_message("standby", nodes=["db-02", "db-03"])
RETRYING = structs.replace(
    hierarchy(
        phases=("starting", "stopped"),
        tree=resources({"fs-dir1": ResourceOnNode(state="OSU", action="restore")}),
    ),
    shared_fault=SharedFaultView(tag="fs-dir1", nodes=["db-01", "db-02"]),
)
OPERATION_VALUES = {"command": "kage protect app", "node": "db-01", "user": "root"}


def during_addition(state):
    record = OperationRecord(
        hierarchy="groupware", id="1", kind="add-directory", state=state, awaited=("new",), **OPERATION_VALUES
    )
    view = structs.replace(
        waiting_status("maintenance").hierarchies[0], maintenance=structs.replace(MAINTENANCE, why="")
    )
    return structs.replace(status(view, LOST), operations=[record])


def during_first_copy():
    tags = tuple(resource.tag for resource in resources())
    record = structs.replace(during_addition("running").operations[0], awaited=(), confined=tags)
    return structs.replace(status(), operations=[record])


def during_first_protection(state):
    record = OperationRecord(hierarchy="groupware", id="1", kind="protect", state=state, **OPERATION_VALUES)
    tree = [
        structs.replace(resources()[-1], tag=f"groupware-{kit}", kit=kit) for kit in ("filesystem", "mirror")
    ]
    return structs.replace(status(hierarchy(tree=tree)), operations=[record])


def with_withheld_unit(state):
    record = structs.replace(during_addition(state).operations[0], withheld=("batch",))
    view = hierarchy(tree=with_batch_resource("OSU", why="an operator stopped it alone"))
    view = structs.replace(view, maintenance=structs.replace(MAINTENANCE, why=""))
    return structs.replace(status(view), operations=[record])


CASES = {
    "all is well": Case(
        status(),
        "ok",
        [verdict_message("in-service", node="db-01"), verdict_message("standby", nodes=["db-02"])],
    ),
    "the standby fails an exclusive tracked check": Case(
        with_standby(eligible=False, awaits_check=True),
        "ok",
        [verdict_message("in-service", node="db-01"), verdict_message("awaits-check", nodes=["db-02"])],
    ),
    "the standby failed its readiness check": Case(
        with_standby(shortfalls=["ReplaceRoute: UnauthorizedOperation"]),
        "warning",
        [verdict_message("in-service", node="db-01"), verdict_message("unready", node="db-02")],
        ("kage ready groupware",),
    ),
    "an operator stopped a resource alone": Case(
        status(hierarchy(tree=resources(VIP_STOPPED))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("stopped", tags=["ip-vip"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
        ("kage start ip-vip",),
    ),
    "a resource is being repaired": Case(
        status(hierarchy(tree=with_batch_resource("OSF", "recover", failover=False))),
        "warning",
        [
            verdict_message("damaged", node="db-01", tags=["batch"]),
            verdict_message("repairing", tags=["batch"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
    ),
    "the standby that is asked doesn't reach the arbiter": Case(
        structs.replace(status(), node="db-02", arbiter=ArbiterView(kind="s3", trouble="slow", needed=True)),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("no-arbiter", node="db-02"),
        ],
        ("kage check",),
    ),
    "too few votes would remain for the standby": Case(
        status(
            structs.replace(
                hierarchy(),
                nodes={
                    name: structs.replace(view, lacks_quorum="1 of 3 votes would remain")
                    for name, view in hierarchy().nodes.items()
                },
            )
        ),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("no-quorum-without", node="db-02", owner="db-01"),
        ],
        ("kage plan node-lost db-01",),
    ),
    "the standby has told the owner that it doesn't reach the arbiter": Case(
        structs.replace(
            status(other=structs.replace(peer(), lacks_arbiter=True)),
            arbiter=ArbiterView(kind="s3", needed=True),
        ),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("no-arbiter", node="db-02"),
        ],
        ("kage check",),
    ),
    "the other node is lost": Case(
        status(hierarchy(phases=("running", "unknown"), why_not=("", "it is lost")), LOST),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("lost", node="db-02"),
        ],
    ),
    "the other node's agent was stopped": Case(
        status(hierarchy(phases=("running", "unknown"), why_not=("", "its agent was stopped")), LEFT),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("left", node="db-02"),
        ],
        ("systemctl start kagemusha",),
    ),
    "it failed on the other node": Case(
        status(hierarchy(why_not=("", "fs-dir1 failed there"), tree=resources("ISP", BROKEN))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("last-resort", node="db-02", owner="db-01"),
            verdict_message("failed-there", node="db-02", tags=["fs-dir1"]),
        ],
        ("kage recover fs-dir1",),
    ),
    "the other copy lacks writes": Case(
        status(in_sync(hierarchy(why_not=("", "its copy lacks writes")), "db-01")),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("lacks-writes", node="db-02", in_sync=["db-01"]),
        ],
        ("kage mirror status",),
    ),
    "the other node can't for a reason of its own": Case(
        status(hierarchy(why_not=("", "its machine is stopping"))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("unfit", node="db-02", why="its machine is stopping"),
        ],
        ("kage events --limit 100",),
    ),
    "the other node is cut off at its back": Case(
        status(with_reachability(3, 0)),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("standby", nodes=["db-02"]),
            verdict_message("reaches-less", node="db-02", reached="0", asked="3"),
        ],
        ("kage explain groupware",),
    ),
    "both nodes miss a target": Case(
        status(with_reachability(2, 2)),
        "ok",
        [verdict_message("in-service", node="db-01"), verdict_message("standby", nodes=["db-02"])],
    ),
    "it is in maintenance": Case(
        status(structs.replace(hierarchy(), maintenance=MAINTENANCE)),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("maintenance", until=END_TIME_VALUE),
            verdict_message("told", why="new disks"),
        ],
        ("kage maintenance off groupware",),
    ),
    "its maintenance was renewed": Case(
        status(structs.replace(hierarchy(), maintenance=structs.replace(MAINTENANCE, why="", renewed=True))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("maintenance", until=END_TIME_VALUE),
            verdict_message("maintenance-renewed"),
        ],
        ("kage maintenance off groupware",),
    ),
    "it is stopped for maintenance": Case(
        status(
            structs.replace(
                hierarchy(None, ("stopped", "stopped"), why_not=("stopped", "stopped"), tree=STOPPED),
                maintenance=structs.replace(MAINTENANCE, stops=True, why=""),
            )
        ),
        "off",
        [verdict_message("not-in-service"), verdict_message("maintenance", until=END_TIME_VALUE)],
        ("kage maintenance off groupware",),
    ),
    "its owner is lost in maintenance": Case(
        status(structs.replace(waiting_status("maintenance").hierarchies[0], maintenance=MAINTENANCE), LOST),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("maintenance", until=END_TIME_VALUE),
            verdict_message("told", why="new disks"),
        ],
        ("kage start groupware", "kage maintenance off groupware"),
    ),
    "its owner is lost while a directory is added": Case(
        status(
            structs.replace(
                waiting_status("maintenance").hierarchies[0],
                maintenance=structs.replace(MAINTENANCE, why=GROWTH_REASON),
            ),
            LOST,
        ),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("maintenance", until=END_TIME_VALUE),
            verdict_message("told", why=GROWTH_REASON),
        ],
    ),
    **{
        f"the addition of a directory is {state}": Case(
            during_addition(state),
            "down",
            [
                verdict_message("not-in-service"),
                verdict_message(f"operation-{state}", **OPERATION_VALUES),
                verdict_message("maintenance", until=END_TIME_VALUE),
            ],
            commands,
        )
        for state, commands in (
            ("running", ()),
            ("interrupted", ("kage protect app", "kage recover groupware --abandon")),
        )
    },
    **{
        f"its first protection is {state}": Case(
            during_first_protection(state),
            tone,
            [
                verdict_message(headline, node="db-01"),
                verdict_message("only-storage"),
                verdict_message(f"operation-{state}", **OPERATION_VALUES),
            ],
            commands,
        )
        for state, tone, headline, commands in (
            ("running", "moving", "being-protected", ()),
            (
                "interrupted",
                "unknown",
                "half-protected",
                ("kage protect app", "kage recover groupware --abandon"),
            ),
        )
    },
    "an interrupted addition has stopped its unit": Case(
        with_withheld_unit("interrupted"),
        "down",
        [
            verdict_message("withheld", node="db-01", tags=["batch"]),
            verdict_message("operation-interrupted", **OPERATION_VALUES),
            verdict_message("maintenance", until=END_TIME_VALUE),
        ],
        ("kage protect app", "kage recover groupware --abandon"),
    ),
    "the other node is in maintenance": Case(
        status(
            hierarchy(why_not=("", "it is in maintenance")), structs.replace(peer(), maintenance=MAINTENANCE)
        ),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("node-maintenance", node="db-02", until=END_TIME_VALUE),
        ],
        ("kage maintenance off db-02",),
    ),
    "its node is in maintenance, and no other can take it yet": Case(
        evacuating_status(hierarchy(why_not=("", "its disk is full"))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("unfit", node="db-02", why="its disk is full"),
            verdict_message("node-maintenance", node="db-01", until=END_TIME_VALUE),
            verdict_message("told", why="new disks"),
            verdict_message("to-move", node="db-01"),
        ],
        ("kage events --limit 100", "kage maintenance off db-01"),
    ),
    "a resource has no health check": Case(
        status(
            hierarchy(tree=[structs.replace(view, checked=view.tag != "fs-dir1") for view in resources()])
        ),
        "ok",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("unwatched", tags=["fs-dir1"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
    ),
    "a health check is inconclusive": Case(
        status(hierarchy(tree=with_batch_resource("ISU", why="too many connections"))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("inconclusive", tags=["batch"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
        ("kage events --of groupware",),
    ),
    "a state isn't known": Case(
        status(hierarchy(tree=with_batch_resource("unknown"))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("unsure", tags=["batch"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
    ),
    "a new resource is being restored": Case(
        status(hierarchy(tree=with_batch_resource("unknown", "restore"))),
        "moving",
        [verdict_message("starting", node="db-01")],
    ),
    "a restore is repeated, since nobody knows how it ended": Case(
        status(hierarchy(tree=with_batch_resource("unknown", "restore", "EC2 doesn't answer"))),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("unsure", tags=["batch"]),
            verdict_message("standby", nodes=["db-02"]),
        ],
    ),
    "what nothing else needs has failed": Case(
        status(hierarchy(tree=with_batch_resource("OSF", failover=False))),
        "warning",
        [verdict_message("damaged", node="db-01", tags=["batch"])],
        ("kage recover batch",),
    ),
    "it failed with nowhere to go": Case(
        status(
            hierarchy("db-01", ("starting", "unknown"), why_not=("", "it is lost"), tree=resources(BROKEN)),
            LOST,
        ),
        "down",
        [verdict_message("failed", node="db-01", tags=["fs-dir1"]), verdict_message("lost", node="db-02")],
        ("kage recover fs-dir1",),
    ),
    "it can't be stopped": Case(
        status(hierarchy("db-01", ("stuck", "stopped"), tree=resources(BROKEN))),
        "down",
        [verdict_message("stuck", node="db-01", tags=["fs-dir1"])],
        ("kage recover fs-dir1",),
    ),
    "it starts": Case(
        status(hierarchy("db-02", ("stopped", "starting"), tree=STOPPED)),
        "moving",
        [verdict_message("starting", node="db-02")],
    ),
    "it stops": Case(
        status(hierarchy("db-01", ("stopping", "stopped"))),
        "moving",
        [verdict_message("stopping", node="db-01")],
    ),
    "its owner begins soon": Case(
        status(hierarchy("db-01", ("stopped", "stopped"), tree=STOPPED)),
        "moving",
        [verdict_message("stopped", node="db-01")],
    ),
    "its owner looks whether it runs": Case(
        status(hierarchy("db-01", ("probing", "stopped"), tree=STOPPED)),
        "moving",
        [verdict_message("probing", node="db-01")],
    ),
    "its owner found it running and waits for quorum": Case(
        status(
            structs.replace(
                hierarchy("db-01", ("probing", "stopped")),
                unattended=True,
                authority=AuthorityView(standing="seeking", left_ms=None, votes={}),
            )
        ),
        "moving",
        [verdict_message("awaits-quorum", node="db-01")],
        ("kage node list",),
    ),
    "an operator stopped it": Case(
        status(hierarchy(None, ("stopped", "stopped"), held=True, tree=STOPPED)),
        "off",
        [verdict_message("held")],
        ("kage start groupware",),
    ),
    "a worker without an instance of a pool": Case(
        structs.replace(
            status(hierarchy(None, ("stopped", "stopped"), held=True, tree=STOPPED)), pools=["groupware"]
        ),
        "off",
        [verdict_message("no-instance")],
        ("kage pools",),
    ),
    "nobody owns it yet": Case(
        status(hierarchy(None, ("stopped", "stopped"), tree=STOPPED)),
        "moving",
        [verdict_message("not-in-service")],
    ),
    "nobody can own it": Case(
        status(
            hierarchy(None, ("stopped", "unknown"), why_not=("its disk is gone", "?"), tree=STOPPED),
            peer("never-heard", "dead", []),
        ),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("unfit", node="db-01", why="its disk is gone"),
            verdict_message("never-heard", node="db-02"),
        ],
        ("kage events --limit 100",),
    ),
    "its mirror hasn't been created": Case(
        status(MIRROR_NOT_CREATED),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("unfit", node="db-01", why="no copy"),
            verdict_message("unfit", node="db-02", why="no copy"),
        ],
        ("kage mirror status",),
    ),
    "no copy is known, and a node that may have one isn't heard": Case(
        status(MIRROR_NOT_CREATED, peer("never-heard", "dead", [])),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("unfit", node="db-01", why="no copy"),
            verdict_message("never-heard", node="db-02"),
        ],
        ("kage events --limit 100",),
    ),
    "its owner is lost": Case(
        status(hierarchy("db-02", ("stopped", "unknown"), why_not=("", "it is lost"), tree=STOPPED), LOST),
        "moving",
        [verdict_message("owner-lost", node="db-02")],
    ),
    "its owner is lost, and nobody can take over": Case(
        status(
            in_sync(hierarchy("db-02", ("stopped", "unknown"), why_not=("?", "?"), tree=STOPPED), "db-02"),
            LOST,
        ),
        "down",
        [
            verdict_message("silent", node="db-02"),
            verdict_message("lost", node="db-02"),
            verdict_message("lacks-writes", node="db-01", in_sync=["db-02"]),
        ],
        ("kage mirror status",),
    ),
    "its owner's agent was stopped": Case(
        status(
            hierarchy("db-02", ("stopped", "unknown"), why_not=("", "?"), tree=STOPPED, unattended=True), LEFT
        ),
        "warning",
        [verdict_message("left-running", node="db-02")],
        ("systemctl start kagemusha", "kage start groupware --owner-is-off db-02"),
    ),
    "its owner was removed": Case(
        status(hierarchy("db-03", ("stopped", "stopped"), tree=STOPPED)),
        "down",
        [verdict_message("owner-removed", node="db-03")],
        ("kage start groupware --owner-is-off db-03",),
    ),
    "its owner left, and no majority is reachable": Case(
        structs.replace(
            status(
                hierarchy("db-02", ("stopped", "unknown"), why_not=("", "?"), tree=STOPPED, unattended=True),
                LEFT,
            ),
            quorum="majority",
            arbiter=ArbiterView(kind="dynamodb", trouble="timed out", needed=True),
        ),
        "warning",
        [verdict_message("left-running", node="db-02")],
        ("systemctl start kagemusha", "kage check", "kage quorum force --nodes-are-off db-02"),
    ),
    "the other node has not joined yet": Case(
        status(
            structs.replace(
                hierarchy(None, ("stopped", "unknown"), why_not=("new", "?"), tree=STOPPED), term=0
            ),
            peer("never-heard", "dead", []),
        ),
        "down",
        [
            verdict_message("not-in-service"),
            verdict_message("unfit", node="db-01", why="new"),
            verdict_message("never-heard", node="db-02"),
        ],
    ),
    "this node was removed": Case(
        structs.replace(status(hierarchy(None, ("stopped", "stopped"), tree=STOPPED)), removed_by="db-02"),
        "unknown",
        [verdict_message("node-removed", node="db-01")],
        ("systemctl disable --now kagemusha",),
    ),
    "this host may be a clone": Case(
        structs.replace(status(), may_be_clone=True),
        "unknown",
        [verdict_message("may-be-clone", node="db-01")],
        ("systemctl disable --now kagemusha",),
    ),
    "an operator is asked": Case(
        waiting_status("confirming"),
        "asks",
        [verdict_message("confirming", node="db-01", lost=["db-02"])],
        ("kage confirm groupware yes",),
    ),
    "an operator is asked, and db-01 takes over without an answer": Case(
        waiting_status("confirming", default=True, default_time=END_TIME),
        "asks",
        [
            verdict_message("confirming", node="db-01", lost=["db-02"]),
            verdict_message("answer-yes", node="db-01", lost=["db-02"], at=END_TIME_VALUE),
        ],
        ("kage confirm groupware yes",),
    ),
    "an operator is asked, and without an answer nothing happens": Case(
        waiting_status("confirming", default=False, default_time=END_TIME),
        "asks",
        [
            verdict_message("confirming", node="db-01", lost=["db-02"]),
            verdict_message("answer-no", node="db-01", lost=["db-02"], at=END_TIME_VALUE),
        ],
        ("kage confirm groupware yes",),
    ),
    "an operator said no": Case(
        waiting_status("confirming", answered=False),
        "unknown",
        [verdict_message("silent", node="db-02"), verdict_message("declined", node="db-01", lost=["db-02"])],
        ("kage confirm groupware yes",),
    ),
    "an operator said yes": Case(
        waiting_status("confirming", answered=True),
        "moving",
        [verdict_message("waiting", node="db-01", lost=["db-02"])],
    ),
    "the lost node is being fenced": Case(
        waiting_status("fencing"),
        "moving",
        [verdict_message("fencing", node="db-01", lost=["db-02"])],
        ("kage start groupware --owner-is-off db-02",),
    ),
    "fencing fails": Case(
        waiting_status("fencing", why="ec2: UnauthorizedOperation"),
        "down",
        [
            verdict_message("fencing", node="db-01", lost=["db-02"]),
            verdict_message("told", why="ec2: UnauthorizedOperation"),
        ],
        ("kage start groupware --owner-is-off db-02",),
    ),
    "it waits for another hierarchy to start": Case(
        waiting_status("start_order", hierarchies=["db"]),
        "down",
        [verdict_message("start-order", node="db-01", names=["db"])],
        ("kage start groupware --ignore-order",),
    ),
    "it waits for another hierarchy to stop": Case(
        waiting_status("stop_order", hierarchies=["web"]),
        "moving",
        [verdict_message("stop-order", node="db-01", names=["web"])],
    ),
    "a failover would wait for another hierarchy": Case(
        status(structs.replace(hierarchy(), awaited=["db"])),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("no-standby"),
            verdict_message("awaited-down", names=["db"]),
        ],
        ("kage explain db",),
    ),
    "a directory that is being added exists only on the owner": Case(
        during_first_copy(),
        "warning",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("operation-running", **OPERATION_VALUES),
            verdict_message("no-standby"),
            verdict_message("barred", nodes=["db-02"]),
        ],
    ),
    "it runs beside a hierarchy that it avoids": Case(
        structs.replace(
            status(hierarchy()),
            hierarchies=[structs.replace(hierarchy(), avoid=["db"]), structs.replace(hierarchy(), name="db")],
        ),
        "ok",
        [
            verdict_message("in-service", node="db-01"),
            verdict_message("standby", nodes=["db-02"]),
            verdict_message("shares-node", names=["db"]),
        ],
    ),
    "the next node is cut off": Case(
        waiting_status("isolated"),
        "unknown",
        [verdict_message("silent", node="db-02"), verdict_message("isolated", node="db-01", lost=["db-02"])],
        ("kage check",),
    ),
    "too few voters are there": Case(
        waiting_status("votes", lack="unreached"),
        "unknown",
        [verdict_message("silent", node="db-02"), verdict_message("unreached", node="db-01", lost=["db-02"])],
        ("kage explain groupware",),
    ),
    "a majority was asked, and votes for another": Case(
        waiting_status("votes"),
        "unknown",
        [verdict_message("silent", node="db-02"), verdict_message("votes", node="db-01", lost=["db-02"])],
        ("kage explain groupware",),
    ),
    "the next node's vote is still promised": Case(
        waiting_status("promised"), "moving", [verdict_message("waiting", node="db-01", lost=["db-02"])]
    ),
    "the arbiter's vote is still the lost owner's": Case(
        waiting_status("votes", lack="arbiter_bound"),
        "unknown",
        [
            verdict_message("silent", node="db-02"),
            verdict_message("arbiter_bound", node="db-01", lost=["db-02"]),
        ],
        ("kage explain groupware",),
    ),
    "a newer agent waits for something new": Case(
        waiting_status("moonrise"), "moving", [verdict_message("waiting", node="db-01", lost=["db-02"])]
    ),
    "a needed resource is being recovered": Case(
        status(hierarchy(tree=with_batch_resource("OSF", "recover"))),
        "down",
        [verdict_message("recovering", node="db-01", tags=["batch"]), STANDBY],
    ),
    "a needed resource without dependents has failed": Case(
        status(hierarchy(tree=with_batch_resource("OSF"))),
        "down",
        [verdict_message("failed", node="db-01", tags=["batch"])],
        ("kage recover batch",),
    ),
    "a client path has failed": Case(
        with_client_path("failed"), "down", [path_message("no-answer"), STANDBY]
    ),
    "the path to an optional resource has failed": Case(
        with_client_path("failed", "batch"), "warning", [path_message("no-answer", "batch"), STANDBY]
    ),
    "a client path cannot be probed": Case(
        with_client_path("unknown"), "unknown", [path_message("answer-unknown"), STANDBY]
    ),
    "a client path is unverified": Case(with_client_path("unverified"), "ok", [IN_SERVICE, STANDBY]),
    "a switchover has released it": Case(
        moving(None, "stopped", "db-02"), "moving", [verdict_message("switching-over", node="db-02")]
    ),
    "a switchover drains it": Case(
        moving("db-01", "stopping", "db-02", draining=True),
        "moving",
        [verdict_message("draining-to-move", owner="db-01", node="db-02")],
    ),
    "a stop drains it": Case(
        moving("db-01", "stopping", None, draining=True),
        "moving",
        [verdict_message("draining-to-stop", owner="db-01")],
    ),
    "a switchover starts it": Case(
        moving("db-01", "starting", "db-01"), "moving", [verdict_message("starting-as-planned", node="db-01")]
    ),
    "a restart stops it": Case(
        moving("db-01", "stopping", "db-01"), "moving", [verdict_message("restarting", node="db-01")]
    ),
    "a failover stops it": Case(
        moving("db-01", "stopping", "db-02", planned=False),
        "moving",
        [verdict_message("failing-over", node="db-02")],
    ),
    "every node has the fault": Case(
        status(RETRYING),
        "down",
        [verdict_message("failing-everywhere", node="db-01", tags=["fs-dir1"], nodes=["db-01", "db-02"])],
        ("kage recover fs-dir1",),
    ),
    "two of three nodes have the fault": Case(
        with_third_node(RETRYING),
        "down",
        [verdict_message("failing-on-several", node="db-01", tags=["fs-dir1"], nodes=["db-01", "db-02"])],
        ("kage recover fs-dir1",),
    ),
    "the failure of the standby expires": Case(
        with_standby(eligible=False, why_not="failed", failed_until_time=END_TIME),
        "warning",
        [
            IN_SERVICE,
            verdict_message("no-standby"),
            verdict_message("unfit", node="db-02", why="failed"),
            verdict_message("ineligible-until", node="db-02", until=END_TIME_VALUE),
        ],
        ("kage events --limit 100",),
    ),
    "the readiness of the standby is unknown": Case(
        with_standby(readiness="unknown"),
        "ok",
        [IN_SERVICE, verdict_message("readiness-unknown", nodes=["db-02"])],
    ),
    "the ranking prefers the last standby": Case(
        with_third_node(hierarchy(), ranking=["db-03", "db-02"], takeover_ranking=["db-03", "db-02"]),
        "ok",
        [IN_SERVICE, STANDBYS, verdict_message("first-choice", node="db-03")],
    ),
    "a takeover has another ranking": Case(
        with_third_node(hierarchy(), ranking=["db-03", "db-02"], takeover_ranking=["db-02", "db-03"]),
        "ok",
        [IN_SERVICE, STANDBYS, verdict_message("first-choices", node="db-03", peer="db-02", owner="db-01")],
    ),
}
