"""Browser tests of what the console's screens show during incidents, and that they agree with each other."""

from typing import Any

import pytest
from msgspec.structs import replace

from agent.api.reports import ArbiterView
from agent.api.reports.pools import InstanceView
from tests.api.example_reports import status
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import balancer_details, managed_pool, with_balancer
from tests.console import topology_scenes as scenes
from tests.console.browser_pages import THEMES_AND_LANGUAGES, ConsolePage, page_problems
from tests.console.conftest import Node
from tests.console.test_topology import show
from tests.support.messages import english

pytestmark = pytest.mark.slow

HAS_LOADED_HISTORY = "() => performance.getEntries().some(({ name }) => name.includes('/history/timelines'))"


def majority_lost(scene: scenes.Scene) -> None:
    """Lose every node but the first, including the owner."""
    hierarchy = scene["status"]["hierarchies"][0]
    hierarchy["owner"] = "db-02"
    hierarchy["nodes"]["db-01"] |= {"phase": "stopped", "waits": {"reason": "votes"}}
    for peer in scene["status"]["nodes"][1:]:
        peer |= {"standing": "lost", "comm": "dead"}
        for path in peer["paths"]:
            path["state"] = "down"


def test_lost_majority_lists_force_last_and_service_among_faults(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(5, majority_lost))
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    assert "db-05" in page.inner_text("#remedy")
    assert "kage quorum force" not in page.inner_text("main")
    page.get_by_text(english("page.other-steps")).click()
    assert "kage quorum force" in page.locator(".todo details li").last.inner_text()
    assert {text.strip() for text in page.locator(".map .link").all_inner_texts()} == {"unknown"}
    window.go_to("nodes")
    paths = page.get_by_role("region", name=english("page.paths")).locator("tbody td:nth-child(3)")
    assert {text.strip() for text in paths.all_inner_texts()} == {"unknown"}
    window.go_to("topology")
    assert "shop" in page.locator(".topo-faults button").last.inner_text()
    page.close()
    assert window.errors == []


def test_outage_of_all_backends_leads_to_them_and_warns_of_switchover(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(2, scenes.backends_down))
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    page.wait_for_selector("body.tone-down")
    page.get_by_text("Switch over to db-02…").click()
    window.wait_for(english("page.plan-no-backends", pool="web", node="db-02", owner="db-01"))
    page.get_by_role("button", name=english("page.leave", owner="db-01")).click()
    page.get_by_role("button", name=english("page.show-backends")).click()
    page.wait_for_selector(".servers")
    page.close()
    assert window.errors == []


def test_stalled_replica_is_not_shown_as_healthy(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(2, scenes.writes_stalled))
    window = ConsolePage(browser, node, locale="en-GB")
    page, text = window.page, english("page.leg-stalled", length="4.2 s")
    page.locator("body.tone-warning #headline").get_by_text("waiting for the replica on db-02").wait_for()
    page.locator(".verdict").get_by_text(f"data on db-02: {text}").wait_for()
    window.go_to("data")
    page.locator(".leg .link.down").get_by_text(text).wait_for()
    page.close()
    assert window.errors == []


def test_replica_on_silent_node_is_not_shown_as_healthy(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(2))
    node.agent.details["db-02"] = None
    window = ConsolePage(browser, node, locale="en-GB")
    page, text = window.page, english("page.leg-no-response")
    page.locator(".verdict").get_by_text(f"data on db-02: {text}").wait_for()
    window.go_to("data")
    page.get_by_text("no response within 1.5 s").wait_for()
    assert page.locator(".leg .link.sync").count() == 0
    assert list(page_problems(window, "silent replica", check_accessibility=False)) == []
    page.close()
    assert window.errors == []


def test_mirror_report_expires_when_it_cannot_be_reloaded(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(2))
    window = ConsolePage(browser, node, locale="en-GB")
    page = window.page
    window.go_to("data")
    page.wait_for_selector(".leg .link.sync")
    page.route("**/v1/mirrors*", lambda route: route.abort())
    page.locator(".leg .link.unknown").get_by_text("last known: ").wait_for()
    page.close()
    assert window.errors == []


def test_lost_worker_has_no_cpu_or_memory_figures(node: Node, browser: Any) -> None:
    lost = InstanceView(node="app-01", belongs=False, state="lost")
    node.agent.statuses = [with_balancer(status())]
    node.agent.pool_snapshots = [[replace(managed_pool(), instances=[lost])]]
    window = ConsolePage(browser, node, locale="en-GB")
    for screen in ("pools", "nodes"):
        window.go_to(screen)
        row = window.page.locator("tr", has_text=english("page.instance-lost")).inner_text()
        assert row.count("\N{EN DASH}") == 2, screen
    window.page.close()


def test_history_is_reloaded_when_service_changes_without_local_event(node: Node, browser: Any) -> None:
    show(node, scenes.build_scene(2, scenes.resyncing))
    window = ConsolePage(browser, node, locale="en-GB")
    window.page.wait_for_function(HAS_LOADED_HISTORY)
    with window.page.expect_request("**/v1/history/timelines*", timeout=20_000):  # Before the next poll.
        show(node, scenes.build_scene(2))
    window.page.close()
    assert window.errors == []


def test_nodes_screen_does_not_call_pending_arbiter_reachable(node: Node, browser: Any) -> None:
    node.agent.statuses = [replace(status(), arbiter=ArbiterView(kind="dynamodb", pending=True))]
    window = ConsolePage(browser, node, locale="en-GB")
    window.go_to("nodes")
    row = window.page.locator(".facts tr", has_text="dynamodb")
    assert english("page.arbiter-pending") in row.inner_text()
    assert row.locator(".isp").count() == 0
    window.page.close()


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
def test_backends_screen_fits_phone_and_shows_class_times(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    node.agent.statuses, node.agent.pool_snapshots = [with_balancer(status())], [[managed_pool()]]
    node.agent.details["db-01"] = kit_details(**balancer_details("down", "Connection refused"))
    window = ConsolePage(browser, node, color_scheme=theme, locale=language)
    page = window.page
    page.set_viewport_size({"width": 390, "height": 844})
    window.go_to("pools")
    orders = page.locator(".servers tr", has_text="orders")
    orders.wait_for()
    assert [text.split()[0] for text in orders.locator("td").all_inner_texts()[4:6]] == ["12", "140"]
    assert page.locator(".scroll").evaluate_all("all => all.every(box => box.scrollWidth <= box.clientWidth)")
    assert max(row.bounding_box()["height"] for row in page.locator(".stacked tbody tr").all()) < 190
    assert list(page_problems(window, "backends", check_accessibility=True)) == []
    page.close()
    assert window.errors == []
