"""Browser tests for the console's pages: layout, accessibility, translation, and reconnection to another
node.
"""

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from agent.api.reports import EventView, StatusReport
from agent.core.messages import AskKit
from agent.core.text.phrases import message
from tests.api.example_reports import event, hierarchy, status
from tests.api.mirror_reports import IN_SYNC, kit_details, mirrored, source_details, target_details
from tests.api.pool_reports import FIRST, balancer_details, managed_pool, with_balancer
from tests.console.browser_pages import (
    CHECK_ALL,
    LANGUAGES,
    THEMES_AND_LANGUAGES,
    WIDTHS,
    ConsolePage,
    page_problems,
)
from tests.console.conftest import Node
from tests.health.verdict_cases import CASES
from tests.server.views.drill_reports import drill_report
from tests.support.messages import english

pytestmark = [pytest.mark.exhaustive, pytest.mark.slow]

DIALOG_BUTTONS = {
    "overview": ".verdict .btn",
    "data": ".body .btn:enabled",
    "nodes": ".body .btn",
}  # The selector of the buttons that open a dialog, by screen.
SCREENS = ("history", "data", "nodes", "overview")
LONG_TEXT = "restore exited with 3: /mnt/DIR1/cyde/" + "x" * 80 + ": No space left on device"


def with_term(report: StatusReport, term: int) -> StatusReport:
    """Return `report` with the given term. The page displays the term, so a test can wait until the report is
    rendered.
    """
    return structs.replace(
        report, hierarchies=[structs.replace(each, term=term) for each in report.hierarchies]
    )


def test_event_is_translated_or_falls_back_to_stored_text(node: Node, browser: Any) -> None:
    both = message(
        "clauses", clauses=[message("dropped", node="b"), message("released", to=message("any-node"))]
    )
    node.agent.stored_events = [
        structs.replace(event(1, "alarm", "in English"), phrase=both),
        structs.replace(event(2, "alarm", "of a later version"), phrase=message("not-known-here")),
        structs.replace(event(3, "alarm", "with other facts"), phrase=message("dropped")),
        structs.replace(
            event(4, "alarm", "a roll"), phrase=message("roll-begun", pool="shop", turns=["a", "b"])
        ),
    ]
    window = ConsolePage(browser, node, locale="ja-JP")
    window.wait_for(
        "b を同期済みレプリカから外し、書き込みを続けます。所有権を ほかのいずれかのノード に渡しました"
    )
    window.wait_for("of a later version")
    window.wait_for("with other facts")
    window.wait_for("shop のローリング変更を a、b の順に行います")
    window.page.close()
    assert window.errors == []


def sample_events() -> list[EventView]:
    """Return one event of each severity. The alarm's text contains a long word that cannot be wrapped at a
    space.
    """
    return [event(1), event(2, "warning", "eni-0 is down"), event(3, "alarm", LONG_TEXT)]


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
@pytest.mark.timeout(600 + 15 * len(CASES))  # The accessibility check takes seconds for each verdict.
def test_every_verdict_and_screen_fits_viewport_and_is_accessible(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.stored_events, node.agent.drill_reports = sample_events(), [drill_report()]
    window = ConsolePage(browser, node, "administrator", color_scheme=theme, locale=language)
    problems = list[str]()
    for term, (name, case) in enumerate(CASES.items(), 1_000):
        node.agent.statuses = [with_term(case.report, term)]
        window.wait_for(LANGUAGES[language].format(term))
        problems += page_problems(window, name, check_accessibility=CHECK_ALL)
    node.agent.statuses = [mirrored("db-01", "db-02")]
    node.agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    for screen in SCREENS:
        window.go_to(screen)
        window.page.wait_for_selector("h1" if screen != "data" else ".leg")
        problems += page_problems(window, screen, check_accessibility=True)
    shown = window.page.inner_text("body")
    window.page.close()
    assert problems + window.errors == []
    assert "{" not in shown


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES[: None if CHECK_ALL else 1])
def test_every_confirmation_dialog_is_accessible(node: Node, browser: Any, theme: str, language: str) -> None:
    node.agent.statuses = [mirrored("db-01", "db-02")]
    node.agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    window = ConsolePage(browser, node, "administrator", color_scheme=theme, locale=language)
    page, problems, asked = window.page, list[str](), list[str]()
    page.set_viewport_size({"width": WIDTHS[0], "height": 800})
    for screen, buttons in DIALOG_BUTTONS.items():
        window.go_to(screen)
        page.wait_for_selector(f"body:not(.stale) {buttons}")  # A stale page shows fewer buttons.
        for number in range(page.locator(buttons).count()):
            page.locator(buttons).nth(number).click()
            page.wait_for_selector("dialog :is(.cmd, textarea)")
            asked.append(page.inner_text("dialog h2"))
            problems += (f"{asked[-1]}: {each}" for each in window.accessibility_violations)
            page.keyboard.press("Escape")
            page.wait_for_selector("dialog", state="detached")
    page.close()
    assert problems + window.errors == []
    assert len(set(asked)) == 10, asked


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
def test_balancer_page_fits_viewport_and_sends_drain_and_rule_commands(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.statuses = [with_balancer(status())]
    node.agent.details = {
        "db-01": kit_details(**balancer_details("down", LONG_TEXT)),
        "db-02": kit_details(**balancer_details("draining")),
    }
    window = ConsolePage(browser, node, color_scheme=theme, locale=language)
    page = window.page
    page.locator("nav a[href='#/pools']").click()
    page.wait_for_selector(".facts")
    problems = list(page_problems(window, "pools", check_accessibility=True))
    shown = page.inner_text("body")
    page.get_by_role("button", name=FIRST).first.click()
    page.wait_for_selector("dialog .cmd")
    problems += window.accessibility_violations
    with page.expect_response("**/drain"):
        page.locator("dialog .main").click()
    with page.expect_response("**/rules/closed"):
        page.get_by_role("button", name="closed").first.click()
    page.close()
    assert problems + window.errors == []
    assert "{" not in shown
    asked = [
        (each.verb, dict(each.arguments)["name"]) for each in node.agent.commands if isinstance(each, AskKit)
    ]
    assert {each for each in asked if each[0] != "details"} == {("drain", FIRST), ("rule", "closed")}


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
def test_pools_page_fits_viewport_and_confirms_every_command(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.pool_snapshots = [
        [managed_pool(LONG_TEXT, load=0.61, rolling="settle on app-01, 2 left", left=2)]
    ]
    window = ConsolePage(browser, node, "administrator", color_scheme=theme, locale=language)
    page = window.page
    page.locator(".rail a[href='#/pools']").click()
    page.wait_for_selector(".facts")
    problems = list(page_problems(window, "pools", check_accessibility=True))
    shown, asked = page.inner_text("body"), list[str]()
    buttons = page.locator(".body .btn:enabled")
    for number in range(buttons.count()):
        buttons.nth(number).click()
        page.wait_for_selector("dialog[open]")  # The dialog ignores keys until it is open.
        asked.append(page.inner_text("dialog h2"))
        problems += window.accessibility_violations if CHECK_ALL or not number else []
        page.keyboard.press("Escape")
        page.wait_for_selector("dialog", state="detached")
    page.evaluate("location.hash = '#/nodes'")
    page.get_by_text("app-04").first.wait_for()
    problems += page_problems(window, "workers", check_accessibility=True)
    page.close()
    assert problems + window.errors == []
    assert "{" not in shown
    assert len(set(asked)) == len(asked) == 9, asked
    assert not node.agent.orders


def test_downtime_starts_at_stop_or_self_fence(node: Node, browser: Any) -> None:
    def told(
        number: int,
        on: str,
        kind: str,
        after_s: float,
        took_ms: int | None = None,
        of: str | None = "groupware",
    ) -> EventView:
        time = 1_794_999_000.0 + after_s
        return structs.replace(
            event(number), node=on, kind=kind, time=time, took_ms=took_ms, hierarchy=of, peer=None
        )

    node.agent.stored_events = [
        told(1, "db-01", "in-service", 0, 120),
        told(2, "db-01", "out-of-service", 60.084, 84),
        told(3, "db-02", "in-service", 60.393, 289),
        told(4, "db-02", "fencing-myself", 100, of=None),
        told(5, "db-01", "in-service", 100.5, 242),
    ]
    window = ConsolePage(browser, node)
    window.wait_for("893 ms of downtime")
    window.page.close()


@pytest.mark.parametrize(("began_on", "unbroken"), [("db-01", True), ("db-02", False)])
def test_moved_service_is_not_shown_as_uninterrupted_before_events_arrive(
    node: Node, browser: Any, began_on: str, unbroken: bool
) -> None:
    began = {"kind": "in-service", "time": 1_794_999_000.0, "hierarchy": "groupware", "peer": None}
    node.agent.stored_events = [structs.replace(event(1), node=began_on, **began)]
    window = ConsolePage(browser, node)  # The status shows groupware on db-01.
    window.page.locator(".ran .lane i.on").wait_for(state="attached")
    assert window.page.get_by_text(english("page.unbroken")).count() == unbroken
    window.page.close()


# With db-02 the move succeeded. With db-01 the start on db-02 failed and the hierarchy returned.
@pytest.mark.parametrize("owner", ["db-02", "db-01"])
def test_progress_message_is_cleared_when_move_ends(node: Node, browser: Any, owner: str) -> None:
    window = ConsolePage(browser, node)
    window.page.get_by_text("Switch over to db-02…").click()
    window.page.get_by_text("Switch over to db-02 now").click()
    window.wait_for("begun")
    phases = ("running", "stopped") if owner == "db-01" else ("stopped", "running")
    node.agent.statuses = [with_term(status(hierarchy(owner, phases)), 5)]
    window.wait_for("term 5")
    assert window.page.get_by_text("begun").count() == 0
    window.page.close()


def test_page_reconnects_to_next_node_when_its_node_stops(tmp_path: Path, ports: None, browser: Any) -> None:
    first, second = Node(tmp_path, "db-01"), Node(tmp_path, "db-02")
    for each in (first, second):
        each.start()
    try:
        second.agent.statuses = [structs.replace(status(), node="db-02")]
        window = ConsolePage(browser, first)
        window.wait_for("Live from db-01")
        first.stop()
        window.wait_for("Live from db-02")
        second.stop_agent()
        window.wait_for(english("page.silent"))
        window.wait_for(f"ago: groupware is {english('headline.in-service', node='db-01')}")
        window.page.close()
        assert window.errors == []
    finally:
        first.stop()
        second.stop()


def test_overview_shows_outage_while_all_backends_are_down(node: Node, browser: Any) -> None:
    node.agent.statuses = [with_balancer(status())]
    node.agent.details["db-01"] = kit_details(**balancer_details())
    window = ConsolePage(browser, node)
    window.wait_for(english("page.nothing"))
    node.agent.details["db-01"] = kit_details(pool="shop", members=[{"name": FIRST, "state": "down"}])
    window.page.wait_for_selector("body.tone-down")
    headline = window.page.text_content("#headline")
    assert english("finding.no-backends", pool="shop") in headline
    assert headline in window.page.title()
    assert "kage pools" in window.page.inner_text("#remedy")
    assert english("page.nothing") not in window.page.inner_text(".todo")
    assert english("page.unbroken") not in window.page.inner_text(".ran")
    assert list(page_problems(window, "all backends down", check_accessibility=True)) == []
    node.agent.details["db-01"] = kit_details(**balancer_details())
    window.wait_for(english("page.nothing"))
    window.page.wait_for_selector("body.tone-ok")
    node.agent.unreported = ["db-01"]  # The owner has stopped answering, but is not declared lost yet.
    window.page.wait_for_selector("body.tone-warning")
    window.page.close()
    assert window.errors == []
