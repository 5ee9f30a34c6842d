"""Tests for the rendering of `kage status` and `kage node list`. The expected texts are in golden/."""

import re

import pytest
from msgspec import structs

from agent.api.reports import (
    ArbiterView,
    Counters,
    HierarchyOnNode,
    NodeView,
    RefusedView,
    ResourceOnNode,
    ResourceView,
    StatusReport,
    WaitView,
)
from agent.cli.ui.status import nodes_page, status_page, walk_tree
from agent.health.goals import describe_actions
from agent.health.verdict import with_verdicts
from agent.terminal.screen import Page
from tests.api.example_reports import hierarchy, path, peer, resources, status
from tests.api.pool_reports import managed_pool
from tests.cli.golden_text import assert_matches_golden, render_page
from tests.health.verdict_cases import with_client_path
from tests.support.messages import english


def page_of(report: StatusReport, *, terminal: bool) -> Page:
    """Return the page that `kage status` shows for `report`."""
    return status_page(with_verdicts(report), terminal=terminal)


RESTORING = {
    "fs-dir1": ResourceOnNode(state="ISP"),
    "cyde_5_0": ResourceOnNode(state="OSU", action="restore"),
}
FAILED = {
    "fs-dir1": ResourceOnNode(
        state="OSF",
        why="restore: mount exited with 32: mount: /mnt/DIR1: wrong fs type, bad option, bad superblock on "
        "/dev/nvme1n1p1",
    )
}
LOST_PATHS = [path("eni-0", "down", None, 100.0), path("eni-1", "down", None, 100.0)]


def with_majority(
    report: StatusReport, *witnesses: NodeView, arbiter: ArbiterView | None = None
) -> StatusReport:
    """Return `report` with quorum "majority" and the given witnesses and arbiter."""
    nodes = [*report.nodes, *witnesses]
    return structs.replace(report, quorum="majority", nodes=nodes, arbiter=arbiter)


def lost_owner(**waits: object) -> StatusReport:
    """Return a status in which the owner db-02 is lost and db-01 waits to take over."""
    view = hierarchy(
        "db-02",
        ("stopped", "unknown"),
        why_not=("", "it is lost"),
        waits=(WaitView(**waits), None),  # type: ignore[arg-type]  # These are the fields of WaitView.
        tree=resources("OSU", "unknown"),
    )
    return with_majority(status(view, peer("lost", "dead", LOST_PATHS)), arbiter=ArbiterView(kind="dynamodb"))


WITNESS = NodeView(
    name="db-03", standing="alive", comm="up", witness=True, paths=[path("eni-0"), path("eni-1")]
)
STATES = {
    "all-good": status(),
    "path-warning": status(
        other=peer("alive", "warning", [path("eni-0"), path("eni-1", "down", None, 100.0)]),
        warnings=[
            'quorum is "none": two nodes that lose each other on every comm path may both run groupware'
        ],
    ),
    "peer-lost": status(
        hierarchy(phases=("running", "unknown"), why_not=("", "not heard"), tree=resources("ISP", "unknown")),
        peer("lost", "dead", LOST_PATHS),
    ),
    "restoring": status(
        hierarchy("db-01", ("starting", "stopped"), tree=resources(RESTORING, "OSU")),
        peer("left", "dead", []),
    ),
    "failed": status(
        hierarchy(
            "db-02",
            ("stopped", "running"),
            why_not=("fs-dir1 failed there: restore: mount exited with 32", ""),
            tree=resources(FAILED, "ISP"),
        )
    ),
    "nowhere-to-go": status(
        hierarchy(
            "db-02",
            ("stopped", "starting"),
            why_not=("fs-dir1 failed here", ""),
            tree=resources(FAILED, FAILED),
        )
    ),
    "held": status(hierarchy(None, ("stopped", "stopped"), held=True, tree=resources("OSU", "OSU"))),
    "majority": with_majority(status(), arbiter=ArbiterView(kind="dynamodb")),
    "witness": with_majority(status(), WITNESS),
    "arbiter-trouble": with_majority(
        status(
            warnings=[
                "the arbiter is unavailable (since 2026-11-18 11:02:10): throttled",
                (
                    "2 of 3 votes are available (missing: the arbiter): if "
                    "one more vote is lost, services here "
                    "must stop"
                ),
            ]
        ),
        arbiter=ArbiterView(kind="dynamodb", trouble="throttled", since_time=1_795_000_000.0),
    ),
    "confirming": lost_owner(reason="confirming", lost=["db-02"], default=True, default_time=1_795_000_090.0),
    "confirmed-no": lost_owner(
        reason="confirming", lost=["db-02"], answered=False, default=True, default_time=1_795_000_090.0
    ),
    "fencing": lost_owner(reason="fencing", lost=["db-02"], why="ec2: UnauthorizedOperation"),
    "isolated": lost_owner(reason="isolated"),
    "unattended": status(
        hierarchy(
            "db-02",
            ("stopped", "unknown"),
            why_not=("", "its agent was stopped"),
            tree=resources("OSU", "unknown"),
            unattended=True,
        ),
        peer("left", "dead", LOST_PATHS),
    ),
    "never-heard": status(
        hierarchy("db-02", ("stopped", "unknown"), tree=resources("OSU", "unknown")),
        peer("never-heard", "dead", [path("eni-0", "down", None, None)]),
    ),
}


@pytest.mark.parametrize("name", STATES)
def test_status_matches_golden_file(name: str) -> None:
    assert_matches_golden(f"status-{name}", lambda terminal: page_of(STATES[name], terminal=terminal))


def test_nodes_match_golden_file() -> None:
    counters = Counters(heartbeats_sent=1200, heartbeats_heard=1190, dropped={"replayed": 2, "bad seal": 7})
    other = structs.replace(peer(), config_digest="ba9876543210")
    report = structs.replace(status(other=other), counters=counters)
    assert_matches_golden(
        "nodes", lambda terminal: nodes_page(report, terminal=terminal, pools=[managed_pool()])
    )


def test_status_without_hierarchies_matches_golden_file() -> None:
    report = structs.replace(status(), hierarchies=[])
    assert_matches_golden("status-no-hierarchies", lambda terminal: page_of(report, terminal=terminal))


def test_shared_dependency_is_expanded_once_in_tree() -> None:
    shared = [
        ResourceView(tag=tag, kit="generic", depends_on=below, nodes={"db-01": ResourceOnNode(state="ISP")})
        for tag, below in (
            ("web", ["app"]),
            ("mail", ["app"]),
            ("app", ["db", "cache"]),
            ("db", []),
            ("cache", []),
        )
    ]
    view = structs.replace(
        hierarchy(tree=shared),
        nodes={"db-01": HierarchyOnNode(priority=1, phase="running", eligible=True)},
    )
    lines = [
        f"{branch}{each.tag}{' (above)' if again else ''}"
        for branch, each, again in walk_tree(view, terminal=True)
    ]
    assert lines == ["web", "└─ app", "   ├─ db", "   └─ cache", "mail", "└─ app (above)"]
    assert_matches_golden("status-shared", lambda terminal: page_of(status(view), terminal=terminal))


def test_advice_names_waiting_node_and_each_lost_node() -> None:
    elsewhere = structs.replace(STATES["fencing"], node="db-03")
    text = render_page(page_of(elsewhere, terminal=False), terminal=False)
    advice = english("advice.owner-off", lost="db-02")
    assert f"{advice} db-01$ kage start groupware --owner-is-off db-02\n" in text
    several = lost_owner(reason="fencing", lost=["db-02", "db-03"])
    text = render_page(page_of(several, terminal=False), terminal=False)
    assert english("headline.fencing", lost="db-02 and db-03") in text
    assert re.findall(r"--owner-is-off (.+)", text) == ["db-02", "db-03"]


def test_status_shows_progress_of_running_action() -> None:
    recovering = {"cyde_5_0": ResourceOnNode(state="OSU", action="restore", progress="recovering, 41 s")}
    tree = hierarchy("db-01", ("starting", "stopped"), tree=resources(recovering, "OSU"))
    assert "cyde_5_0 on db-01: recovering, 41 s" in render_page(
        page_of(status(tree), terminal=False), terminal=False
    )
    assert describe_actions(tree) == "db-01: restoring… cyde_5_0 (recovering, 41 s)"


def test_quick_check_is_not_shown_as_running_action() -> None:
    checking = {"fs-dir1": ResourceOnNode(state="ISP", action="quick-check")}
    assert describe_actions(hierarchy(tree=resources(checking))) == ""
    assert describe_actions(hierarchy(tree=resources(RESTORING))) == "db-01: restoring… cyde_5_0"


@pytest.mark.parametrize(
    ("state", "code"), [("ISP", "32"), ("ISU", "33"), ("OSU", "2"), ("OSF", "1;31"), ("unknown", "35")]
)
def test_states_have_lifekeepers_colours(state: str, code: str) -> None:
    page = page_of(status(hierarchy(tree=resources(state, "-"))), terminal=True)
    assert re.search(rf"\x1b\[{code}m{state}[a-z ]*\x1b\[0m", render_page(page, terminal=True, colour=True))


def test_control_characters_in_script_output_are_replaced() -> None:
    bad = {
        "fs-dir1": ResourceOnNode(state="OSF", why="\x1b]0;owned\x07 [bold]not markup[/bold]\r\x9b2J\nmore")
    }
    page = page_of(status(hierarchy(tree=resources(bad))), terminal=True)
    for text in (render_page(page, terminal=True), render_page(page, terminal=False)):
        assert "�]0;owned� [bold]not markup[/bold]�2J more" in text
        assert not {"\x1b", "\x07", "\x9b"} & set(text)


@pytest.mark.parametrize("width", [40, 60, 80, 200])
def test_status_fits_terminal_width(width: int) -> None:
    nodes = {f"application-server-{n}": ResourceOnNode(state="OSU", action="restore") for n in range(5)}
    on = {
        name: HierarchyOnNode(priority=1, phase="running", eligible=False, why_not="x" * 90) for name in nodes
    }
    tree = [ResourceView(tag="t" * 64, kit="generic", depends_on=[], nodes=nodes)]
    report: StatusReport = status(structs.replace(hierarchy(), nodes=on, resources=tree))
    text = render_page(page_of(report, terminal=True), terminal=True, width=width)
    assert max(map(len, text.splitlines())) <= width


def test_rejected_config_and_key_files_are_shown_first() -> None:
    why = "cluster.toml:3: cluster.name: missing\ncluster.toml:9: unknown key"
    refused = RefusedView(source="/etc/kagemusha/cluster.toml", since_time=0, why=why)
    report = structs.replace(status(), config_refused=refused)
    page = render_page(page_of(report, terminal=False), terminal=False).splitlines()
    assert page[0].startswith("/etc/kagemusha/cluster.toml was rejected at 1970-01-01 00:00:00; ")
    assert page[1:3] == [f"  {line}" for line in why.splitlines()]
    headline = english("headline.in-service", node="db-01")
    assert page[3] == f"groupware is {headline}; {english('why.standby', nodes='db-02')}"
    keys = RefusedView(source="/etc/kagemusha/cluster.key", since_time=0, why="holds 0 keys")
    page = render_page(
        page_of(structs.replace(report, keys_refused=keys), terminal=False), terminal=False
    ).splitlines()
    assert page[3].startswith("/etc/kagemusha/cluster.key was rejected at")
    assert page[4] == "  holds 0 keys"


@pytest.mark.parametrize(
    ("quorum", "has_arbiter", "is_shown"),
    [("majority", True, False), ("majority", False, True), ("none", False, True)],
)
def test_notes_are_left_to_doctor_unless_quorum_is_unsafe(
    quorum: str, has_arbiter: bool, is_shown: bool
) -> None:
    arbiter = ArbiterView(kind="s3") if has_arbiter else None
    report = structs.replace(
        status(warnings=["advice", "fault"]), notes=["advice"], quorum=quorum, arbiter=arbiter
    )
    text = render_page(page_of(report, terminal=False), terminal=False)
    assert "warning: fault" in text
    assert ("warning: advice" in text, "kage doctor" in text) == (is_shown, not is_shown)


def test_local_port_is_listed_once_and_not_as_unverified() -> None:
    report = with_client_path("unverified")
    paths = report.hierarchies[0].client_paths
    paths[:] = [structs.replace(paths[0], node=node, is_local=True) for node in ("db-01", "db-02")]
    text = render_page(page_of(report, terminal=False), terminal=False)
    assert text.count("port 80 of cyss_cbgrn is local") == 1
    assert "unverified" not in text


@pytest.mark.parametrize(
    ("state", "line"), [("failed", "from db-02: refused"), ("unverified", "is unverified from db-02")]
)
def test_client_path_that_does_not_answer_is_listed(state: str, line: str) -> None:
    assert f"10.1.0.10:80 {line}" in render_page(
        page_of(with_client_path(state), terminal=False), terminal=False
    )
