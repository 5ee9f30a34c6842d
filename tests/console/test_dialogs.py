"""Browser tests for the rule that a dialog loses no typed work."""

from typing import Any

import pytest

from tests.console.browser_pages import ConsolePage
from tests.console.conftest import Node
from tests.support.messages import english
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def test_dialog_keeps_its_entries_until_the_request_succeeds(node: Node, browser: Any) -> None:
    window = ConsolePage(browser, node)
    page, held = window.page, list[Any]()
    page.route("**/v1/maintenance", lambda route: held.append(route))  # noqa: PLW0108 (needs a function)
    window.go_to("nodes")
    page.locator(".maintenance button").first.click()
    reason = page.get_by_label(english("page.maintain-why"))
    reason.fill("new kernel")

    def confirm_twice() -> Any:
        page.locator("dialog .main").dblclick()
        window.wait_for(english("page.awaiting-response"))
        wait_until(lambda: page.evaluate("true") and held)  # The call lets the route's handler run.
        return held.pop()

    page.go_back()
    window.wait_for(english("page.discard-edits"))
    page.get_by_role("button", name=english("page.keep-editing")).click()
    assert page.locator("nav [aria-current]").get_attribute("href") == "#/nodes"

    confirm_twice().fulfill(status=409, json={"accepted": False, "text": "db-02 is busy"})
    page.locator("dialog .error", has_text="db-02 is busy").wait_for()
    confirm_twice().abort()
    page.locator("dialog .error", has_text=english("page.unanswered")).wait_for()
    assert reason.input_value() == "new kernel"
    confirm_twice().fulfill(json={"accepted": True, "text": "maintenance has begun"})
    page.wait_for_selector("dialog", state="detached")
    window.wait_for("maintenance has begun")
    assert held == []

    page.locator(".maintenance button").first.click()
    page.wait_for_selector("dialog[open]")
    page.go_back()
    page.wait_for_selector("dialog", state="detached")
    page.wait_for_selector("#headline")
    page.close()
