"""Browser tests for the console's pages: layout, accessibility, translation, and reconnection to another
node.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from agent.api.reports import EventView, StatusReport
from agent.core.messages import AskKit
from agent.core.phrases import say
from tests.api.example_reports import event, hierarchy, status
from tests.api.mirrored import IN_SYNC, mirrored, source, target, told
from tests.api.pooled import FIRST, balanced, run_pool, seen
from tests.api.verdict_cases import CASES
from tests.api.views.drill_reports import drilled
from tests.console.conftest import Node
from tests.console.windows import ALL, LANGUAGES, LOOKS, WIDTHS, Page, faults
from tests.support.messages import english

pytestmark = [pytest.mark.exhaustive, pytest.mark.slow]

QUESTIONS = {
    "overview": ".verdict .btn",
    "data": ".body .btn:enabled",
    "nodes": ".body .btn",
}  # The selector of the buttons that open a dialog, by screen.
SCREENS = ("history", "data", "nodes", "overview")
LONG = "restore exited with 3: /mnt/DIR1/cyde/" + "x" * 80 + ": No space left on device"


def numbered(report: StatusReport, term: int) -> StatusReport:
    """Return `report` with the given term. The page displays the term, so a test can wait until the report is
    rendered.
    """
    return structs.replace(
        report, hierarchies=[structs.replace(each, term=term) for each in report.hierarchies]
    )


def test_event_is_translated_or_falls_back_to_stored_text(node: Node, browser: Any) -> None:
    both = say("clauses", clauses=[say("dropped", node="b"), say("released", to=say("any-node"))])
    node.agent.events_kept = [
        structs.replace(event(1, "alarm", "in English"), phrase=both),
        structs.replace(event(2, "alarm", "of a later version"), phrase=say("not-known-here")),
        structs.replace(event(3, "alarm", "with other facts"), phrase=say("dropped")),
        structs.replace(event(4, "alarm", "a roll"), phrase=say("roll-begun", pool="shop", turns=["a", "b"])),
    ]
    window = Page(browser, node, locale="ja-JP")
    window.wait_for("b なしで書き込みを続けます。ほかのいずれかのノード に譲りました")
    window.wait_for("of a later version")
    window.wait_for("with other facts")
    window.wait_for("shop を a、b の順に変更します")
    window.page.close()
    assert window.complaints == []


def story() -> list[EventView]:
    """Return one event of each severity. The alarm's text contains a long word that cannot be wrapped at a
    space.
    """
    return [event(1), event(2, "warning", "eni-0 is down"), event(3, "alarm", LONG)]


@pytest.mark.parametrize(("theme", "language"), LOOKS)
def test_every_verdict_and_screen_fits_viewport_and_is_accessible(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.events_kept, node.agent.drilled = story(), [drilled()]
    window = Page(browser, node, "administrator", color_scheme=theme, locale=language)
    problems = list[str]()
    for term, (name, case) in enumerate(CASES.items(), 1_000):
        node.agent.then = [numbered(case.report, term)]
        window.wait_for(LANGUAGES[language].format(term))
        problems += faults(window, name, barriers=ALL)
    node.agent.then = [mirrored("db-01", "db-02")]
    node.agent.details = {"db-01": source(**IN_SYNC), "db-02": target()}
    for screen in SCREENS:
        window.go_to(screen)
        window.page.wait_for_selector("h1" if screen != "data" else ".leg")
        problems += faults(window, screen, barriers=True)
    shown = window.page.inner_text("body")
    window.page.close()
    assert problems + window.complaints == []
    assert "{" not in shown


@pytest.mark.parametrize(("theme", "language"), LOOKS[: None if ALL else 1])
def test_every_confirmation_dialog_is_accessible(node: Node, browser: Any, theme: str, language: str) -> None:
    node.agent.then = [mirrored("db-01", "db-02")]
    node.agent.details = {"db-01": source(**IN_SYNC), "db-02": target()}
    window = Page(browser, node, "administrator", color_scheme=theme, locale=language)
    page, problems, asked = window.page, list[str](), list[str]()
    page.set_viewport_size({"width": WIDTHS[0], "height": 800})
    for screen, buttons in QUESTIONS.items():
        window.go_to(screen)
        page.wait_for_selector(f"body:not(.stale) {buttons}")  # A stale page shows fewer buttons.
        for number in range(page.locator(buttons).count()):
            page.locator(buttons).nth(number).click()
            page.wait_for_selector("dialog :is(.cmd, textarea)")
            asked.append(page.inner_text("dialog h2"))
            problems += (f"{asked[-1]}: {each}" for each in window.barriers)
            page.keyboard.press("Escape")
            page.wait_for_selector("dialog", state="detached")
    page.close()
    assert problems + window.complaints == []
    assert len(set(asked)) == 8, asked


@pytest.mark.parametrize(("theme", "language"), LOOKS)
def test_balancer_page_fits_viewport_and_sends_drain_and_rule_commands(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.then = [balanced(status())]
    node.agent.details = {"db-01": told(**seen("down", LONG)), "db-02": told(**seen("draining"))}
    window = Page(browser, node, color_scheme=theme, locale=language)
    page = window.page
    page.locator("nav a[href='#/pools']").click()
    page.wait_for_selector(".facts")
    problems = list(faults(window, "pools", barriers=True))
    shown = page.inner_text("body")
    page.get_by_role("button", name=FIRST).first.click()
    page.wait_for_selector("dialog .cmd")
    problems += window.barriers
    with page.expect_response("**/drain"):
        page.locator("dialog .main").click()
    with page.expect_response("**/rules/closed"):
        page.get_by_role("button", name="closed").first.click()
    page.close()
    assert problems + window.complaints == []
    assert "{" not in shown
    asked = [
        (each.verb, dict(each.arguments)["name"]) for each in node.agent.commands if isinstance(each, AskKit)
    ]
    assert {each for each in asked if each[0] != "details"} == {("drain", FIRST), ("rule", "closed")}


@pytest.mark.parametrize(("theme", "language"), LOOKS)
def test_pools_page_fits_viewport_and_confirms_every_command(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.pools_run = [[run_pool(LONG, load=0.61, rolling="settle on app-01, 2 left", left=2)]]
    window = Page(browser, node, "administrator", color_scheme=theme, locale=language)
    page = window.page
    page.locator(".rail a[href='#/pools']").click()
    page.wait_for_selector(".facts")
    problems = list(faults(window, "pools", barriers=True))
    shown, asked = page.inner_text("body"), list[str]()
    buttons = page.locator(".body .btn:enabled")
    for number in range(buttons.count()):
        buttons.nth(number).click()
        page.wait_for_selector("dialog[open]")  # The dialog ignores keys until it is open.
        asked.append(page.inner_text("dialog h2"))
        problems += window.barriers if ALL or not number else []
        page.keyboard.press("Escape")
        page.wait_for_selector("dialog", state="detached")
    page.evaluate("location.hash = '#/nodes'")
    page.get_by_text("app-04").first.wait_for()
    problems += faults(window, "workers", barriers=True)
    page.close()
    assert problems + window.complaints == []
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

    node.agent.events_kept = [
        told(1, "db-01", "in-service", 0, 120),
        told(2, "db-01", "out-of-service", 60.084, 84),
        told(3, "db-02", "in-service", 60.393, 289),
        told(4, "db-02", "fencing-myself", 100, of=None),
        told(5, "db-01", "in-service", 100.5, 242),
    ]
    window = Page(browser, node)
    window.wait_for("893 ms without service")
    window.page.close()


@pytest.mark.parametrize(("began_on", "unbroken"), [("db-01", True), ("db-02", False)])
def test_moved_service_is_not_shown_as_uninterrupted_before_events_arrive(
    node: Node, browser: Any, began_on: str, unbroken: bool
) -> None:
    began = {"kind": "in-service", "time": 1_794_999_000.0, "hierarchy": "groupware", "peer": None}
    node.agent.events_kept = [structs.replace(event(1), node=began_on, **began)]
    window = Page(browser, node)  # The status shows groupware on db-01.
    window.page.locator(".ran .lane i.on").nth(0 if unbroken else 1).wait_for(state="attached")
    assert window.page.get_by_text("without interruption").count() == unbroken
    window.page.close()


# With db-02 the move succeeded. With db-01 the start on db-02 failed and the hierarchy returned.
@pytest.mark.parametrize("owner", ["db-02", "db-01"])
def test_progress_message_is_cleared_when_move_ends(node: Node, browser: Any, owner: str) -> None:
    window = Page(browser, node)
    window.page.get_by_text("Move to db-02…").click()
    window.page.get_by_text("Move to db-02 now").click()
    window.wait_for("begun")
    phases = ("running", "stopped") if owner == "db-01" else ("stopped", "running")
    node.agent.then = [numbered(status(hierarchy(owner, phases)), 5)]
    window.wait_for("term 5")
    assert window.page.get_by_text("begun").count() == 0
    window.page.close()


def test_page_reconnects_to_next_node_when_its_node_stops(tmp_path: Path, ports: None, browser: Any) -> None:
    first, second = Node(tmp_path, "db-01"), Node(tmp_path, "db-02")
    for each in (first, second):
        each.start()
    try:
        second.agent.then = [structs.replace(status(), node="db-02")]
        window = Page(browser, first)
        window.wait_for("live from db-01")
        first.end()
        window.wait_for("live from db-02")
        second.end_agent()
        window.wait_for(english("page.silent"))
        window.wait_for(f"ago: groupware is {english('headline.in-service', node='db-01')}")
        window.page.close()
        assert window.complaints == []
    finally:
        first.end()
        second.end()
