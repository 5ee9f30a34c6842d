"""Browser tests for restarts, maintenance that moves services, balancer details, and visual cues."""

import pytest

from agent.core.messages import AskKit, Maintain, Restart
from tests.api.example_reports import status
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import balancer_details, with_balancer
from tests.console.browser_pages import ConsolePage
from tests.health.verdict_cases import CASES
from tests.support.messages import english

pytestmark = pytest.mark.slow


def test_administrator_restarts_a_resource_empties_a_node_and_purges_a_cache(node, browser):
    gateways = {
        "db-01": {"state": "serving", "connections": 7},
        "db-02": {"state": "excluded", "why": "no tunnel"},
    }
    cache = {"cache_mib": 64, "cache_hits": 3, "cache_lookups": 4}
    node.agent.statuses = [with_balancer(status())]
    node.agent.details["db-01"] = kit_details(**balancer_details(), forward="nat", gateways=gateways, **cache)
    window = ConsolePage(browser, node, "administrator")
    page = window.page

    def confirm(command, target):
        window.wait_for(command)
        with page.expect_response(f"**/{target}"):
            page.locator("dialog .main").click()

    page.get_by_role("button", name="route-vip", exact=True).click()
    page.get_by_role("button", name="Restart…").click()
    window.wait_for(english("page.restart-dependents", tags="ip-vip"))
    confirm("kage restart route-vip", "restart")
    window.go_to("nodes")
    page.get_by_text("Start maintenance of db-01…").click()
    page.get_by_label(english("page.maintain-move")).check()
    confirm("kage maintenance on db-01 --for 4h --move", "maintenance")
    window.go_to("pools")
    for text in (english("page.forward-nat"), english("page.gateway-excluded"), "3 hits in 4 lookups"):
        window.wait_for(text)
    page.get_by_text("Purge the cache…").click()
    confirm("kage cache purge shop", "purge")
    page.close()
    restart, maintain, purge, *_ = node.agent.commands
    assert restart == Restart(hierarchy="groupware", tag="route-vip")
    assert isinstance(maintain, Maintain)
    assert (maintain.word.node, maintain.word.moves) == ("db-01", True)
    assert isinstance(purge, AskKit)
    assert purge.verb == "purge"


def test_overview_after_the_loss_of_a_node_does_not_mislead(node, browser):
    window = ConsolePage(browser, node, "administrator", viewport={"width": 390, "height": 800})
    page = window.page
    switch = page.get_by_text("Switch over to db-02…").bounding_box()
    node.agent.statuses = [CASES["the other node is lost"].report]
    page.wait_for_selector(".map thead .osf")
    stop = page.get_by_text(english("page.stop-it")).bounding_box()
    assert stop["x"] > switch["x"] + switch["width"]
    assert page.locator(".verdict .btn").first.is_disabled()
    assert not page.get_by_role("checkbox", name=english("page.trouble")).is_checked()
    script = """async () => {
      const { render } = await import("./vendor/htm-preact-3.1.1.js");
      const { noBreak } = await import("./dialog.js");
      const box = document.createElement("p");
      render(noBreak("Run `kage <join>` there."), box);
      return box.innerHTML;
    }"""
    assert page.evaluate(script) == "Run <code>kage &lt;join&gt;</code> there."

    window.go_to("nodes")
    page.get_by_role("button", name="Edit the configuration…").click()
    page.get_by_label(english("page.configure-how")).fill("changed")
    page.keyboard.press("Escape")
    page.get_by_role("button", name=english("page.discard"), exact=True).click()
    page.wait_for_selector("dialog", state="detached")
    page.close()
    assert window.errors == []
