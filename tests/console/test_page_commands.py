"""Browser tests for the console's commands: confirmation dialogs, role restrictions and stale requests."""

from typing import Any

import pytest
from msgspec import structs

from agent.api.reports import TaskView
from agent.api.reports.condition_view import ConditionView
from agent.core.messages import AskKit, BringInService, TakeOutOfService
from agent.i18n import texts
from tests.api.example_reports import hierarchy, resources, status
from tests.api.mirror_reports import (
    DISK,
    IN_SYNC,
    kit_details,
    mirrored,
    replica_view,
    source_details,
    target_details,
)
from tests.api.pool_reports import FIRST, SECOND, balancer_details, managed_pool, with_balancer
from tests.console.browser_pages import ConsolePage, open_page
from tests.console.conftest import Node
from tests.console.guided_session import save_pictures
from tests.support.messages import english

pytestmark = pytest.mark.slow


def test_switchover_can_be_cancelled_and_confirmed_by_keyboard(node: Node, browser: Any) -> None:
    window = ConsolePage(browser, node)
    keys = window.page.keyboard

    def focused() -> str:
        return str(window.page.evaluate("document.activeElement.innerText"))

    def go_to(text: str) -> None:
        window.page.locator("button:enabled", has_text=text).wait_for()  # A disabled button cannot get focus.
        for _ in range(40):
            if focused() == text:
                return
            keys.press("Tab")
        raise AssertionError(f"{text} cannot be reached")

    go_to("Switch over to db-02…")
    keys.press("Enter")
    window.wait_for("The expected downtime is about 400 ms")
    window.wait_for("their durations are estimates: stop ip-vip.")
    keys.press("Escape")
    assert not node.agent.commands
    window.page.locator("dialog").wait_for(state="detached")
    go_to("Switch over to db-02…")
    keys.press("Enter")
    go_to("Switch over to db-02 now")
    keys.press("Enter")
    window.wait_for("begun")
    window.page.close()
    assert [type(each) for each in node.agent.commands] == [BringInService]
    assert window.errors == []


def test_switchover_is_rejected_after_concurrent_move(node: Node, browser: Any) -> None:
    window = ConsolePage(browser, node)
    window.page.get_by_text("Switch over to db-02…").click()
    window.wait_for(english("page.steps"))

    def move(request: Any) -> None:
        """Change the term while the request is in flight, so that the page cannot have seen the change."""
        node.agent.statuses = [status(structs.replace(hierarchy(), term=9))]
        request.continue_()

    window.page.route("**/in-service", move)
    window.page.evaluate("document.querySelector('dialog .main').click()")
    window.wait_for("has changed since you read its status")
    window.page.close()
    assert not node.agent.commands


def test_replication_is_paused_after_confirmation_and_resumed(node: Node, browser: Any) -> None:
    node.agent.statuses = [mirrored("db-01", "db-02")]
    node.agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    window = ConsolePage(browser, node)
    window.page.evaluate("location.hash = '#/data'")
    window.page.get_by_text("Pause…").click()
    window.wait_for("db-02 cannot take over")
    window.page.get_by_role("button", name="Pause", exact=True).click()
    window.wait_for("begun")
    node.agent.details["db-01"] = source_details(state="paused")
    with window.page.expect_response("**/resume"):
        window.page.get_by_text("Resume").click()
    window.page.close()
    assert [each.verb for each in node.agent.commands if isinstance(each, AskKit)] == ["pause", "resume"]
    assert window.errors == []


def test_operator_can_accept_task_and_start_instance(node: Node, browser: Any) -> None:
    question = "shop: starts on app-03: fewer than the least number run. Do that?"
    node.agent.pending_tasks = [
        TaskView(number=4711, node="db-01", question=question, default=False, default_time=1_795_000_000.0)
    ]
    node.agent.pool_snapshots = [[managed_pool()]]
    window = ConsolePage(browser, node)
    window.wait_for(question)
    with window.page.expect_response("**/tasks/4711"):
        window.page.get_by_role("button", name=f"Accept {question}").click()
    window.page.evaluate("location.hash = '#/pools'")
    window.wait_for("Instances are up on app-01 (minimum 2, maximum 3).")
    assert window.page.get_by_role("button", name=english("page.stop-pool")).count() == 0
    window.page.get_by_role("button", name="Start on app-03").click()
    window.wait_for("kage pool start shop --node app-03")
    with window.page.expect_response("**/instances/shop"):
        window.page.locator("dialog .main").click()
    window.page.close()
    assert [(each.do, each.node) for each in node.agent.orders] == [("start", "app-03")]
    assert ("accept", 4711, 0) in node.agent.calls
    assert window.errors == []


def test_administrator_stops_service_after_confirmation(node: Node, browser: Any) -> None:
    page = open_page(browser, f"{node.url}/#token={node.link('administrator')}")
    page.get_by_text(english("page.stop-it")).click()
    page.get_by_text("No node will start it automatically").wait_for()
    page.get_by_text(english("page.stop-now")).click()
    page.get_by_text("begun").wait_for()
    page.close()
    assert [type(each) for each in node.agent.commands] == [TakeOutOfService]


def test_wipe_requires_typed_name_and_config_apply_requires_preview(node: Node, browser: Any) -> None:
    holds = {"db-01": replica_view("whole"), "db-02": replica_view("whole")}
    node.agent.statuses = [mirrored("db-01", "db-02", holds=holds)]
    node.agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    page = open_page(browser, f"{node.url}/#token={node.link('administrator')}")
    page.get_by_text("Live from db-01").wait_for()
    page.evaluate("location.hash = '#/data'")
    page.get_by_role("button", name="Wipe… db-02").click()
    go = page.get_by_role("button", name="Wipe", exact=True)
    page.get_by_label(f"Type db-02:{DISK} to confirm").fill("db-02")
    go.click()
    page.wait_for_selector("[name=confirmation][aria-invalid=true]")
    page.get_by_label(f"Type db-02:{DISK} to confirm").fill(f"db-02:{DISK}")
    with page.expect_response("**/wipe") as response:
        go.click()
    assert "confirmation" in response.value.request.post_data_json
    assert "accepted" in response.value.json()
    page.reload()
    page.evaluate("location.hash = '#/nodes'")
    page.get_by_role("button", name="Edit the configuration…").click()
    page.get_by_label(english("page.configure-how")).fill("refuse")
    page.get_by_text(english("page.look-first")).click()
    page.get_by_text("would: refuse").wait_for()
    assert page.get_by_text(english("page.apply")).is_disabled()
    page.get_by_label(english("page.configure-how")).fill("changed")
    page.get_by_text(english("page.look-first")).click()
    page.get_by_text("would: changed").wait_for()
    page.get_by_text(english("page.apply")).click()
    page.get_by_text("did: changed").wait_for()
    page.close()


def test_nodes_screen_shows_a_restart_that_is_due(node: Node, browser: Any) -> None:
    due = ConditionView(node="db-01", kind="restart-due", subject="app", state="healthy", text="app is due")
    node.agent.statuses = [structs.replace(status(), conditions=[due])]
    page = open_page(browser, f"{node.url}/#token={node.link('administrator')}")
    page.get_by_text("Live from db-01").wait_for()
    page.evaluate("location.hash = '#/nodes'")
    page.get_by_text(due.text).wait_for()
    page.close()


def test_node_lost_drill_requires_typed_node_name(node: Node, browser: Any) -> None:
    node.agent.statuses = [status(hierarchy("db-02", ("stopped", "running"), tree=resources("OSU", "ISP")))]
    page = open_page(browser, f"{node.url}/#token={node.link('administrator')}")
    page.get_by_text("Live from db-01").wait_for()
    page.evaluate("location.hash = '#/nodes'")
    page.get_by_role("button", name="Preview the loss of db-02…").click()
    page.get_by_text("db-02 is not confirmed to be ready to take over groupware").wait_for()
    go = page.get_by_role("button", name=english("page.reset"))
    assert go.is_disabled()
    page.get_by_label("Type db-02 to confirm").fill("db-02")
    go.click()
    page.locator(".said", has_text="groupware is in service on db-02").wait_for()
    page.close()
    assert [(each.event, each.name) for each in node.agent.drills] == [("node-lost", "db-02")]


def test_guest_sees_no_command_buttons(node: Node, browser: Any) -> None:
    page = open_page(browser, f"{node.url}/#token={node.link('guest')}")
    page.get_by_text("Live from db-01").wait_for()
    names = page.eval_on_selector_all(
        "button:not(.tagcell *)", "buttons => buttons.map(each => each.innerText)"
    )
    page.close()
    assert names == ["日本語", english("page.sign-out"), english("page.summary")]


def test_drain_warns_of_last_backend_and_shows_its_stages(node: Node, browser: Any) -> None:
    def report(**second: str) -> None:
        members = [{"name": FIRST, "state": "up"}, {"name": SECOND, **second}]
        node.agent.details = dict.fromkeys(("db-01", "db-02"), kit_details(pool="shop", members=members))

    node.agent.statuses = [with_balancer(status())]
    report(state="up")
    window = ConsolePage(browser, node)
    page, warning = window.page, english("page.drain-last", pools="shop")
    window.go_to("pools")
    page.get_by_role("button", name=f"Drain… {FIRST}").click()
    page.wait_for_selector("dialog .main:enabled")
    assert warning not in page.inner_text("dialog")
    report(state="draining", drain="sessions")  # Another operator drains the other backend.
    window.wait_for(warning)
    save_pictures(page, "last-backend")
    page.keyboard.press("Escape")
    window.wait_for("draining: waiting for sessions")
    report(state="drained", drain="done")
    page.locator("td").get_by_text("drained and ready to stop").wait_for()
    page.close()
    assert window.errors == []


def test_double_click_sends_once_and_result_is_japanese_and_shown_at_once(node: Node, browser: Any) -> None:
    def report(state: str) -> None:
        node.agent.details = dict.fromkeys(("db-01", "db-02"), kit_details(**balancer_details(state)))

    node.agent.statuses = [with_balancer(status())]
    report("drained")
    window, japanese = ConsolePage(browser, node, locale="ja-JP"), texts("ja").page
    page, sent = window.page, list[str]()
    page.add_init_script("window.setInterval = () => {}")  # No periodic poll can refresh the backends.
    page.reload()
    page.on("request", lambda request: request.method == "POST" and sent.append(request.url))
    window.go_to("pools")
    button = page.get_by_role("button", name=f"{japanese['end-drain']} {SECOND}")
    button.wait_for()
    page.route("**/drain", lambda route: (report("up"), route.continue_()))
    button.dblclick()
    window.wait_for(f"{SECOND} のドレインの解除を受け付けました。")
    page.locator(f"tr:has-text('{SECOND}') button:enabled").get_by_text(f"{japanese['drain']}…").wait_for()
    save_pictures(page, "result-ja")
    page.close()
    assert len(sent) == 1
    assert window.errors == []
