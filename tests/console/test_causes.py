"""Browser tests that the first screen has the cause of a fault and its remedy, and says each once."""

import re
from typing import Any

import pytest
from msgspec.structs import replace

from agent.api.reports import Advice, CauseEntry, Explained, ResourceOnNode, Statement, StatusReport
from agent.api.reports.status import ClientPathView
from agent.health import health
from tests.api.example_reports import hierarchy, resources, status
from tests.console.browser_pages import THEMES_AND_LANGUAGES, ConsolePage, page_problems
from tests.console.conftest import Node
from tests.console.test_overview import history
from tests.health.causes.test_cause_wording import LOW
from tests.health.verdict_cases import CASES
from tests.support.messages import english

pytestmark = pytest.mark.slow

PHONE = {"width": 390, "height": 664}  # What a phone's browser leaves of its screen.
TAG = "cyde_5_0"
ERROR = "restore exited with 1: the server has stopped"
LINE = 'FATAL: configuration file "/etc/postgresql/15/main/postgresql.conf" contains errors in line 817'
RETRY = Advice(id="recover", values={"tags": [TAG], "node": "db-01"}, command=f"kage recover {TAG}")
FREE_SPACE = Advice(
    id="free-space", values={"path": "/mnt/DIR1", "node": "db-01"}, command="du -xh /mnt/DIR1"
)
TYPO = CauseEntry(
    kind="log-line",
    state="down",
    services=["groupware"],
    effect=Statement(
        section="headline", id="failed", values={"name": "groupware", "tags": [TAG], "node": "db-01"}
    ),
    cause=Statement(section="cause", id="log-line", values={"line": LINE}),
    advice=RETRY,
    is_proved=False,
    output=f"<b>reading the settings</b>\n{LINE}",
    explains=Explained(tags=[TAG], reasons={"groupware": [0, 1]}),
)
DISK_FULL = replace(
    TYPO,
    cause=Statement(section="cause", id="disk-full", values={"path": "/mnt/DIR1"}),
    advice=FREE_SPACE,
    is_proved=True,
)
NODE_LOST = CauseEntry(
    kind="node-lost",
    state="degraded",
    cause=Statement(section="why", id="lost", values={"node": "db-03"}),
    advice=Advice(id="start-node", values={"node": "db-03"}),
)


def outage() -> StatusReport:
    """Return a status in which `TAG` has failed on both nodes."""
    failed = dict.fromkeys(("db-01", "db-02"), ResourceOnNode(state="OSF", why=ERROR))
    tree = [replace(view, nodes=failed) if view.tag == TAG else view for view in resources("OSU")]
    return status(hierarchy(phases=("starting", "stopped"), tree=tree, why_not=("failed", "failed")))


def report(node: Node, monkeypatch: pytest.MonkeyPatch, current: StatusReport, *causes: CauseEntry) -> None:
    """Make the fake agent report a status with the given causes."""
    monkeypatch.setattr(health, "find_causes", lambda *_: list(causes))
    node.agent.statuses = [current]


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
@pytest.mark.parametrize(
    ("entry", "cause", "action"), [(TYPO, LINE, ".btn.main"), (DISK_FULL, "/mnt/DIR1", ".cmd button")]
)
def test_phone_shows_cause_and_advised_action_without_scrolling(
    node: Node, browser: Any, monkeypatch, *, theme: str, language: str, entry, cause: str, action: str
) -> None:
    report(node, monkeypatch, outage(), entry)
    window = ConsolePage(browser, node, "administrator", color_scheme=theme, locale=language, viewport=PHONE)
    page = window.page
    assert cause in page.text_content("#headline")
    assert cause in page.title()
    assert bool(re.search("because|原因", page.text_content("#headline"))) is entry.is_proved
    assert page.inner_text(".fault .evidence") == entry.output
    assert page.inner_text("#remedy code") == entry.advice.command
    box = page.locator(f"#remedy {action}").bounding_box()
    assert box["y"] + box["height"] <= PHONE["height"]
    assert page.locator("main .btn:visible").count() == page.locator("#remedy .btn").count()
    assert list(page_problems(window, entry.kind, check_accessibility=True)) == []
    page.close()
    assert window.errors == []


def test_retries_on_two_nodes_are_one_folded_entry(node: Node, browser: Any, monkeypatch) -> None:
    report(node, monkeypatch, outage(), DISK_FULL)
    failure = {"tag": TAG, "severity": "alarm"}
    node.agent.stored_events = history(
        *(
            (600 - 60 * retry, name, "resource-failed", {**failure, "text": f"{ERROR} (PID {retry})"})
            for retry, name in enumerate(["db-01", "db-02"] * 3)
        )
    )
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    window.wait_for("6 times since")
    assert page.locator(".events li").count() == 1
    assert f"{TAG} failed on db-01 and db-02." in page.inner_text(".events")
    assert ERROR not in page.inner_text("main")
    assert RETRY.command not in page.inner_text("main")
    page.click(".events summary")
    assert f"{ERROR} (PID 5)" in page.inner_text(".events")
    page.get_by_text(english("page.other-steps")).click()
    with page.expect_response("**/recover"):
        page.get_by_role("button", name=f"Retry {TAG} now").click()
    window.go_to("history")
    assert page.locator(".events li").count() == 6
    page.close()
    assert window.errors == []


@pytest.mark.parametrize("is_explained", [True, False])
def test_low_space_is_a_further_step_only_if_the_cause_is_another_filesystem(
    node: Node, browser: Any, monkeypatch, *, is_explained: bool
) -> None:
    entry = replace(DISK_FULL, explains=Explained(warnings=[LOW.text] if is_explained else []))
    report(node, monkeypatch, replace(outage(), filesystems=[LOW]), entry)
    window = ConsolePage(browser, node, locale="en-GB")
    assert (f"from {LOW.path}" in window.page.inner_text(".todo")) is not is_explained
    window.page.close()


def test_second_fault_has_its_own_entry_and_advice(node: Node, browser: Any, monkeypatch) -> None:
    report(node, monkeypatch, outage(), DISK_FULL, NODE_LOST)
    window = ConsolePage(browser, node, locale="en-GB")
    assert window.page.locator(".alarms li").first.inner_text() == "db-03 is lost."
    assert "is full" not in window.page.inner_text(".todo")
    assert english("advice.start-node", node="db-03") in window.page.inner_text(".todo")
    window.page.close()


@pytest.mark.parametrize("pools", [[], ["workers"]])
def test_fault_of_cluster_or_pool_heads_a_hierarchy_that_serves(
    node: Node, browser: Any, monkeypatch, pools: list[str]
) -> None:
    report(node, monkeypatch, CASES["the other node is lost"].report, replace(NODE_LOST, services=pools))
    window = ConsolePage(browser, node, locale="en-GB")
    assert window.page.text_content("#headline") == "db-03 is lost"
    assert "groupware is in service on db-01." in window.page.inner_text(".why")
    assert english("page.nothing") not in window.page.inner_text("main")
    window.page.close()


def test_page_opens_at_the_hierarchy_that_has_the_fault(node: Node, browser: Any, monkeypatch) -> None:
    failing = outage()
    both = replace(failing, hierarchies=[replace(hierarchy(), name="archive"), *failing.hierarchies])
    report(node, monkeypatch, both, DISK_FULL)
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    assert "/mnt/DIR1 is full" in page.text_content("#headline")
    page.locator(".rail button", has_text="archive").click()
    assert page.text_content("#headline") == "archive is in service on db-01"
    assert "/mnt/DIR1 is full" in page.inner_text(".alarms")
    page.close()


def test_topology_gives_the_cause_and_the_failed_owner_is_not_starting(
    node: Node, browser: Any, monkeypatch
) -> None:
    report(node, monkeypatch, outage(), DISK_FULL)
    window = ConsolePage(browser, node, locale="en-GB")
    page, cause = window.page, english("cause.disk-full", path="/mnt/DIR1")
    page.locator("#headline").get_by_text(cause).wait_for()
    assert english("page.role-failed") in page.inner_text(".map thead")
    page.get_by_role("link", name="Topology").click()
    page.locator('[data-id="service:groupware"]').first.click()
    page.locator(".topo-facts").get_by_text(cause).wait_for()
    assert FREE_SPACE.command in page.inner_text("dialog")
    page.close()
    assert window.errors == []


def test_guest_sees_the_outage_without_its_cause(node: Node, browser: Any, monkeypatch) -> None:
    report(node, monkeypatch, outage(), DISK_FULL, TYPO)
    window = ConsolePage(browser, node, "guest", locale="en-GB")
    window.page.wait_for_selector("body.tone-down")
    assert TAG in window.page.text_content("#headline")
    assert [text for text in ("/mnt/DIR1", "FATAL", ERROR) if text in window.page.content()] == []
    window.page.close()
    assert window.errors == []


def test_local_port_is_not_shown_as_unverified(node: Node, browser: Any) -> None:
    paths = [
        ClientPathView(tag=TAG, address="10.1.0.10:5432", node=name, state="unverified", is_local=True)
        for name in ("db-01", "db-02")
    ]
    node.agent.statuses = [status(replace(hierarchy(), client_paths=paths))]
    window = ConsolePage(browser, node, locale="en-GB")
    facts = window.page.inner_text(".verdict dl")
    assert facts.count(english("page.client-path-local", tag=TAG, port="5432")) == 1
    assert "unverified" not in facts
    window.page.close()
