"""Browser tests for the Overview: outage facts, the event list, the zoom, and the resource table."""

import re
from typing import Any

import pytest
from msgspec.structs import replace

from agent.api.reports import EventView, ResourceOnNode, StatusReport
from agent.api.reports.filesystem_view import FilesystemView
from agent.api.reports.service_view import ServiceView
from agent.core.text.phrases import message
from agent.i18n import in_english
from tests.api.example_reports import event, hierarchy, resources, status
from tests.console.browser_pages import ConsolePage, page_problems
from tests.console.conftest import Node
from tests.health.verdict_cases import with_batch_resource
from tests.support.messages import english

pytestmark = pytest.mark.slow

NOW = status().time

POLL_EVERY_SECOND = "{ const set = setInterval; setInterval = (run, ms) => set(run, Math.min(ms, 1000)); }"


def history(*entries: tuple[float, str, str, dict[str, Any]]) -> list[EventView]:
    """Return an event of groupware for each entry: (seconds ago, node, kind, other fields)."""
    blank = replace(event(0), hierarchy="groupware", tag=None, peer=None, took_ms=None, severity="info")
    return [
        replace(blank, id=number, time=NOW - ago_s, node=node, kind=kind, **fields)
        for number, (ago_s, node, kind, fields) in enumerate(entries, 1)
    ]


def filesystems() -> list[FilesystemView]:
    """Return two protected filesystems, of which one is low, and a current and an outdated system disk."""
    system = FilesystemView(
        path="/",
        node="db-01",
        measured_time=NOW,
        size_bytes=20 << 30,
        used_bytes=5 << 30,
        free_bytes=15 << 30,
        used_percent=25,
    )
    warning = message("space-low", path="/mnt/DIR1", node="db-01", free="1.2 GiB", percent=94)
    return [
        replace(system, path="/mnt/DIR1", hierarchy="groupware", text=in_english(warning), phrase=warning),
        replace(system, path="/mnt/other", hierarchy="other"),
        system,
        replace(system, node="db-02", measured_time=NOW - 600, is_current=False),
    ]


def test_overview_shows_free_space_but_no_path_to_a_guest(node: Node, browser: Any) -> None:
    node.agent.statuses = [replace(status(), filesystems=filesystems())]
    window = ConsolePage(browser, node, locale="en-GB")
    window.wait_for("/mnt/DIR1 on db-01 is low on space: 1.2 GiB free (94 % used)")
    facts = window.page.locator(".verdict dl").inner_text()
    assert "/ on db-02: 15.0 GiB free (25 % used) (as of " in facts
    assert "/mnt/other" not in facts
    assert "du -xh --max-depth=2 /mnt/DIR1" in window.page.locator(".todo").inner_text()
    assert not [*page_problems(window, "free space", check_accessibility=True), *window.errors]
    window.page.close()
    guest = ConsolePage(browser, node, "guest", locale="en-GB")
    guest.wait_for("on db-01 is low on space: 1.2 GiB free (94 % used)")
    assert not [text for text in ("/mnt/", "du -x") if text in guest.page.inner_text("main")]
    guest.page.close()


def test_events_lead_with_facts_collapse_and_follow_the_zoom(node: Node, browser: Any) -> None:
    flaps = [
        (ago_s - delay_s, "db-01", f"path-{state}", {"text": f"eni-1 is {state}.", "hierarchy": None})
        for ago_s in (300, 200, 100)
        for delay_s, state in ((0, "down"), (5, "up"))
    ]
    node.agent.stored_events = history(
        (7_200, "db-02", "in-service", {}),
        (3_600, "db-02", "out-of-service", {}),
        (3_590, "db-01", "in-service", {}),
        *flaps,
    )
    window = ConsolePage(browser, node, locale="en-GB", timezone_id="UTC")
    page, entries = window.page, window.page.locator(".events .what")
    window.wait_for("took over")
    up, down, *moves = entries.all_inner_texts()
    assert up.startswith("db-01: eni-1 is up. 3 times since ")
    assert down.startswith("db-01: eni-1 is down. 3 times since ")
    assert moves == ["db-01 took over groupware.", "db-02 stopped groupware.", "db-02 started groupware."]

    def outage_share() -> float:
        mark, lane = (page.locator(box).first.bounding_box()["width"] for box in (".ran .off", ".ran .lane"))
        return float(mark / lane)

    assert outage_share() < 0.01
    page.get_by_role("button", name="(10 s)").click()
    assert outage_share() == pytest.approx(0.5, abs=0.01)
    assert entries.all_inner_texts() == moves[:2]
    assert list(page_problems(window, "zoomed", check_accessibility=True)) == []
    page.get_by_role("button", name=english("page.zoom-out")).click()
    assert entries.count() == 5
    window.go_to("history")
    assert entries.count() == 9, "the history keeps the order of alternating events"
    page.close()
    assert window.errors == []


def test_strip_claims_no_uptime_without_events(node: Node, browser: Any) -> None:
    node.agent.stored_events = []
    window = ConsolePage(browser, node, locale="en-GB")
    assert english("page.unbroken") not in window.page.inner_text(".ran")
    assert window.page.locator(".ran .on").count() == 0
    window.page.close()


def recovering(*, failover: bool) -> StatusReport:
    """Return a status in which the resource `batch` has failed its check and is being recovered."""
    batch, *others = with_batch_resource("OSF", "recover", "batch is not running")
    return status(hierarchy(tree=[replace(batch, failover=failover), *others]))


def test_local_recovery_is_shown_as_outage(node: Node, browser: Any) -> None:
    node.agent.statuses = [recovering(failover=True)]
    node.agent.stored_events = history(
        (7_200, "db-01", "in-service", {}), (4_000, "db-01", "resource-failed", {"tag": "batch"})
    )
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    page.locator(".ran").get_by_text(re.compile(r"^1 h \d+ min of downtime")).wait_for()
    page.locator(".why").get_by_text("groupware is being recovered on db-01: batch failed").wait_for()
    page.locator(".verdict dl").get_by_text(english("page.fact-down")).wait_for()
    page.locator("#headline").get_by_text("batch is not running").wait_for()
    page.close()
    assert window.errors == []


def test_recovery_of_optional_resource_is_no_outage(node: Node, browser: Any) -> None:
    node.agent.statuses = [recovering(failover=False)]
    node.agent.stored_events = history(
        (7_200, "db-01", "in-service", {}), (4_000, "db-01", "resource-failed", {"tag": "batch"})
    )
    window = ConsolePage(browser, node, locale="en-GB")
    window.wait_for(english("page.unbroken"))
    assert (
        english("finding.impaired", name="groupware", label="batch")
        in window.page.locator("#headline").text_content()
    )
    window.page.close()


@pytest.mark.parametrize(("is_closed", "summary"), [(True, "30 s of downtime"), (False, "")])
def test_strip_counts_overlapping_failures_once_and_claims_nothing_without_their_end(
    node: Node, browser: Any, is_closed: bool, summary: str
) -> None:
    events = history(
        (7_200, "db-01", "in-service", {}),
        (600, "db-01", "resource-failed", {"tag": "cyde_5_0"}),
        (595, "db-01", "resource-failed", {"tag": "cyss_cbgrn"}),
        (590, "db-01", "resource-recovered", {"tag": "cyde_5_0"}),
        (570, "db-01", "resource-recovered", {"tag": "cyss_cbgrn"}),
    )
    node.agent.stored_events = events if is_closed else events[:-1]
    window = ConsolePage(browser, node, locale="en-GB")
    window.page.wait_for_selector(".ran .on", state="attached")
    assert window.page.locator(".ran .head p").text_content() == summary
    window.page.close()


def test_strip_shows_the_time_that_no_agent_observed(node: Node, browser: Any) -> None:
    node.agent.stored_events = history(
        (7_200, "db-01", "in-service", {}),
        (600, "db-01", "agent-started", {"took_ms": 3_000_000}),
        (600, "db-01", "adopted", {}),
    )
    window = ConsolePage(browser, node, locale="en-GB")
    window.page.wait_for_selector(".ran .unseen", state="attached")
    assert window.page.locator(".ran .head p").text_content() == "50 min 0 s not observed"
    window.page.close()


def test_switchover_dialog_says_that_another_move_has_come_first(node: Node, browser: Any) -> None:
    window = ConsolePage(browser, node, locale="en-GB")
    window.page.get_by_text("Switch over to db-02…").click()
    node.agent.statuses = [status(replace(hierarchy(owner="db-02", phases=("stopped", "running")), term=99))]
    window.wait_for("Another move, stop or restart has come first")
    assert "in service on db-02" in window.page.inner_text("dialog")
    window.page.close()
    assert window.errors == []


def test_strip_learns_of_failure_and_manual_restart_on_another_node(node: Node, browser: Any) -> None:
    restart = {"tag": "cyde_5_0", "action": "restore", "outcome": "ok"}
    events = history(
        (7_200, "db-01", "in-service", {}),
        (600, "db-01", "resource-failed", {"tag": "cyde_5_0"}),
        (570, "db-01", "action-finished", restart),
    )
    node.agent.stored_events = events[:1]
    window = ConsolePage(browser, node, locale="en-GB")
    window.page.add_init_script(POLL_EVERY_SECOND)
    window.page.reload()
    window.page.wait_for_selector(".ran .on", state="attached")
    node.agent.stored_events = events  # Neither the status nor the stream reveals these events.
    window.wait_for("of downtime")
    assert window.page.locator(".ran .head p").text_content() == "30 s of downtime"
    window.page.close()


def test_outage_shows_start_and_errors_under_their_nodes_with_one_retry_button(
    node: Node, browser: Any
) -> None:
    errors = {"db-01": "restore: disk full", "db-02": "restore: no licence"}
    failed = {name: ResourceOnNode(state="OSF", why=why) for name, why in errors.items()}
    tree = [replace(view, nodes=failed) if view.tag == "cyde_5_0" else view for view in resources("OSU")]
    node.agent.statuses = [
        status(hierarchy(phases=("starting", "stopped"), tree=tree, why_not=("failed", "failed")))
    ]
    node.agent.stored_events = history(
        (7_200, "db-01", "in-service", {}), (4_000, "db-01", "resource-failed", {"tag": "cyde_5_0"})
    )
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    window.wait_for(english("page.fact-down"))
    facts = page.inner_text(".verdict dl")
    assert "(1 h " in facts
    assert errors["db-01"] in page.text_content("#headline")
    assert page.inner_text("main").count(errors["db-01"]) == 1
    assert page.locator(".map .err p").all_text_contents() == [*errors.values()]
    assert "standby" not in page.locator(".map tbody").first.inner_text()
    assert page.get_by_role("button", name="Retry cyde_5_0 now").count() == 1
    assert page.get_by_role("button", name="kage recover cyde_5_0").count() == 1
    assert list(page_problems(window, "down", check_accessibility=True)) == []
    page.close()
    assert window.errors == []


def test_overview_says_when_standby_last_served_and_what_has_changed(node: Node, browser: Any) -> None:
    view = hierarchy()
    service = ServiceView(served_time=NOW - 60, changes=["kernel", "files"], changed_files=["/etc/app.conf"])
    nodes = view.nodes | {"db-02": replace(view.nodes["db-02"], service=service)}
    node.agent.statuses = [status(replace(view, nodes=nodes))]
    window = ConsolePage(browser, node, locale="en-GB")
    window.wait_for("db-02 last served clients at")
    assert "Changed since then: the kernel and files such as" in window.page.inner_text(".verdict dl")
    window.page.close()
    assert window.errors == []
