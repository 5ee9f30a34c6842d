"""Tests of resource details and maintenance in the console: the roles on the server, and the dialogs."""

import json
import shlex
import time
from typing import Any

import pytest
from msgspec import structs

from agent.api.reports import MaintenanceView
from agent.api.transport import tokens
from agent.core.messages import Maintain
from agent.executor.activity import ActionResult, OutputLine
from agent.server.backend.inspection import Activity
from tests.api.example_reports import hierarchy, status
from tests.console.browser_pages import ConsolePage, page_problems
from tests.console.conftest import Node
from tests.console.http_requests import console_request, session_token
from tests.support.messages import english

pytestmark = pytest.mark.slow

RESOURCE = "/v1/resources/ip-vip"
PRINTED = "<b>listening</b> on port 80"
CHECK = ActionResult(action="quick-check", outcome="failed", why="no reply", time=time.time(), took_ms=12)
ACTIVITIES = {
    "db-01": Activity(last_check=CHECK, output=[OutputLine(text=PRINTED, time=time.time(), count=3)]),
    "db-02": Activity(trouble="the node did not reply within 2 s"),
}


@pytest.mark.parametrize(
    ("role", "statuses"),
    [("guest", [200, 403, 403]), ("operator", [200, 200, 403]), ("administrator", [200, 200, 200])],
)
def test_role_limits_output_and_secret_parameters(node: Node, role: tokens.Role, statuses: list[int]) -> None:
    node.agent.activities = ACTIVITIES
    token = console_request(node, "POST", "/v1/session", node.link(role)).json["token"]
    parts = ("details", "output", "parameters")
    responses = [console_request(node, "GET", f"{RESOURCE}/{part}", token) for part in parts]
    assert [response.status for response in responses] == statuses
    reason = responses[0].json["nodes"]["db-01"]["last_check"]["why"]
    assert reason == ("(hidden from guests)" if role == "guest" else "no reply")
    assert [b"listening" in response.body for response in responses] == [False, role != "guest", False]
    assert [b"s3cret" in response.body for response in responses] == [False, False, role == "administrator"]


def test_secret_parameters_require_admin_token_of_agent(node: Node) -> None:
    response = console_request(node, "GET", f"{RESOURCE}/parameters", session_token("administrator"))
    assert response.status == 403


@pytest.mark.parametrize("target", [f"{RESOURCE}/details", f"{RESOURCE}/output", "/v1/charts"])
def test_details_and_charts_require_session(node: Node, target: str) -> None:
    assert console_request(node, "GET", target).status == 401


def test_details_of_unknown_resource_return_404(node: Node) -> None:
    response = console_request(node, "GET", "/v1/resources/typo/details", session_token("guest"))
    assert (response.status, response.json["error"]) == (404, 'no resource has the tag "typo"')


@pytest.mark.parametrize(
    ("role", "options", "expected"),
    [
        ("guest", {}, 403),
        ("operator", {}, 200),
        ("operator", {"stop": True}, 403),
        ("operator", {"name": "db-01", "move": True}, 403),
    ],
)
def test_maintenance_requires_operator_and_stops_nothing(
    node: Node, role: tokens.Role, options: dict[str, object], expected: int
) -> None:
    body = json.dumps({"name": "groupware", "for_ms": 60_000, **options}).encode()
    assert console_request(node, "POST", "/v1/maintenance", session_token(role), body).status == expected
    assert node.agent.callers == (["m.sato"] if expected == 200 else [])


def open_details(browser: Any, node: Node, role: tokens.Role) -> ConsolePage:
    """Sign in with `role`, and open the details of ip-vip."""
    node.agent.activities = ACTIVITIES
    window = ConsolePage(browser, node, role)
    window.page.get_by_role("button", name="ip-vip", exact=True).click()
    window.wait_for("(hidden from guests)" if role == "guest" else "the node did not reply within 2 s")
    return window


def test_dialog_shows_guest_no_output_and_no_actions(node: Node, browser: Any) -> None:
    window = open_details(browser, node, "guest")
    window.wait_for(english("page.output-needs-role"))
    assert window.page.locator("dialog button").all_inner_texts() == [english("page.close")]
    window.page.close()
    assert window.errors == []


def test_dialog_shows_output_as_text_and_reveals_secrets_on_request(node: Node, browser: Any) -> None:
    window = open_details(browser, node, "administrator")
    window.wait_for(PRINTED)
    assert "s3cret" not in window.page.content()
    assert list(page_problems(window, "details", check_accessibility=True)) == []
    window.page.get_by_text(english("page.show-values")).click()
    window.wait_for("s3cret-token")
    window.page.get_by_text(english("page.hide-values")).click()
    window.page.get_by_text("s3cret-token").wait_for(state="detached")
    window.page.close()
    assert window.errors == []


def test_maintenance_dialog_sends_what_its_command_shows(node: Node, browser: Any) -> None:
    window, why = open_details(browser, node, "operator"), '-Sato\'s $(patch) `1`; "2"'
    page = window.page
    page.locator("dialog .maintenance button").click()
    page.get_by_label(english("page.maintain-for")).select_option("2")
    page.get_by_label(english("page.maintain-why")).fill(why)
    page.locator("dialog .cmd code", has_text="patch").wait_for()
    command = shlex.split(page.locator("dialog .cmd code").inner_text())
    assert command == ["kage", "maintenance", "on", "groupware", "--for", "2h", f"--why={why}"]
    page.locator("dialog .main").click()
    window.wait_for("begun")
    maintenance = MaintenanceView(since_time=time.time(), until_time=time.time() + 7_200)
    node.agent.statuses = [status(structs.replace(hierarchy(), maintenance=maintenance))]
    page.get_by_role("button", name="ip-vip", exact=True).click()
    page.locator("dialog button", has_text=english("page.end-maintenance")).click()
    page.locator("dialog .cmd code", has_text="kage maintenance off groupware").wait_for()
    with page.expect_response("**/v1/maintenance"):
        page.locator("dialog .main").click()
    page.close()
    on, off = (command.word for command in node.agent.commands if isinstance(command, Maintain))
    assert (on.hierarchy, on.until_ms - on.since_ms, on.why, off.until_ms) == ("groupware", 7_200_000, why, 0)
    assert window.errors == []


def test_chart_breaks_line_at_gap_and_describes_it(node: Node, browser: Any) -> None:
    values = [*[None] * 234, 1.0, 4.0, None, None, 2.0, None]
    chart = {"metric": "rtt", "tag": "", "subject": "db-02", "lines": {"net": values}}
    report = {"end_time": time.time(), "interval_s": 15, "charts": [chart]}
    window = ConsolePage(browser, node)
    window.page.route("**/v1/charts", lambda request: request.fulfill(json=report))
    window.go_to("nodes")
    picture = window.page.locator(".chart > svg")
    assert picture.locator("path").get_attribute("d") == "M234 75.0L235 0.0h0M238 50.0h0"
    description = picture.get_attribute("aria-label")
    assert "the minimum is 1 ms, and the peak is 4 ms" in description
    assert "no data for 45 s" in description
    assert window.page.locator(".chart li").first.inner_text() == "net: no data"
    assert window.page.locator(".chart .scale span").last.inner_text() == "0 ms"
    assert list(page_problems(window, "charts", check_accessibility=True)) == []
    window.page.close()
    assert window.errors == []
