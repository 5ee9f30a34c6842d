"""Browser tests that a page is current or marked as old, and that it outlives the node that served it."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from agent.api.reports import StatusReport
from agent.i18n import texts
from tests.api.example_reports import status
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import FIRST, balancer_details, with_balancer
from tests.console.browser_pages import ConsolePage, page_problems
from tests.console.conftest import Node
from tests.console.guided_session import save_pictures
from tests.console.reference_cluster import reference_cluster
from tests.support.messages import english

pytestmark = pytest.mark.slow

OLD, OLD_IN_JAPANESE = (texts(language).page["old-all"].partition("{")[0] for language in ("en", "ja"))
SCREENS = ("topology", "history", "data", "nodes", "applications", "configuration", "overview")


def copy_summary(page: Any) -> str:
    page.evaluate("void (navigator.clipboard.writeText = (text) => { window.copied = text; })")
    page.get_by_role("button", name=english("page.summary")).click()
    return str(page.evaluate("window.copied"))


def isolated(report: StatusReport) -> StatusReport:
    """Return `report` as its node would send it after the loss of all other voters."""
    nodes = [
        node if node.name == report.node else structs.replace(node, standing="lost") for node in report.nodes
    ]
    return structs.replace(report, nodes=nodes, arbiter=None, quorum="majority")


def test_page_of_real_agents_takes_new_link_and_is_marked_old_after_their_end(
    tmp_path: Path, browser: Any
) -> None:
    tables = '[hierarchy.app]\nnodes = ["db-01", "db-02"]\n'
    tables += (
        'resource.fs = { kit = "filesystem", device = "/dev/xvdq", mount_point = "/srv/q", type = "xfs" }\n'
    )
    with reference_cluster(tmp_path, tables) as cluster:
        window = ConsolePage(browser, cluster, "guest", locale="en-GB")  # type: ignore[arg-type]
        page = window.page
        page.get_by_role("button", name="fs", exact=True).click()
        page.locator("dialog .parameters").get_by_text("xfs").wait_for()
        assert not [path for path in ("/dev/xvdq", "/srv/q") if path in page.inner_text("body")]
        page.goto(f"{cluster.url}/#token={cluster.link()}")
        page.wait_for_selector("nav a[href='#/configuration']")
        window.go_to("configuration")
        page.get_by_role("button", name=english("page.add-hierarchy")).click()
        page.fill('[name="*"]', "second")
        page.locator("[name=nodes]").first.select_option("db-01")
        page.get_by_role("button", name=english("page.save-to-draft")).click()
        page.wait_for_selector("dialog", state="detached")
    for screen in SCREENS:
        window.go_to(screen)
        page.locator(".stale .freshness").get_by_text(OLD).wait_for()
    assert copy_summary(page).startswith(OLD)
    page.get_by_role("button", name="日本語").click()
    window.wait_for(OLD_IN_JAPANESE)
    save_pictures(page, "old-ja")
    problems = list(page_problems(window, "old", check_accessibility=True))
    japanese = texts("ja").page
    page.get_by_role("button", name=japanese["sign-out"]).click()
    page.locator("dialog .freshness").wait_for()
    save_pictures(page, "sign-out-ja")
    assert page.evaluate("sessionStorage.session"), "The question about the draft precedes the sign-out."
    page.locator("dialog .main").click()
    window.wait_for(japanese["sign-out-unconfirmed"])
    save_pictures(page, "signed-out-ja")
    assert page.evaluate("sessionStorage.session") is None
    page.close()
    assert problems + window.errors == []


def test_page_leaves_node_without_quorum_or_says_that_it_stays(
    tmp_path: Path, ports: None, browser: Any
) -> None:
    first, second = Node(tmp_path, "db-01"), Node(tmp_path, "db-02")
    of_second, notice = structs.replace(status(), node="db-02"), english("page.old-no-quorum", node="db-01")
    second.agent.statuses = [isolated(of_second)]
    try:
        first.start()
        second.start()
        window = ConsolePage(browser, first)
        window.wait_for("Live from db-01")
        first.agent.statuses = [isolated(status())]
        window.page.locator(".freshness").get_by_text("has no quorum").wait_for()
        save_pictures(window.page, "no-quorum-en")
        second.agent.statuses = [of_second]
        window.wait_for("Live from db-02")
        window.page.wait_for_selector(".freshness", state="detached")
        assert notice not in copy_summary(window.page)
        window.page.close()
        assert window.errors == []
    finally:
        first.stop()
        second.stop()


def test_report_that_cannot_be_refreshed_is_marked_until_it_arrives(node: Node, browser: Any) -> None:
    node.agent.statuses = [with_balancer(status())]
    node.agent.details["db-01"] = kit_details(**balancer_details())
    window = ConsolePage(browser, node)
    window.go_to("pools")
    window.wait_for(FIRST)
    window.page.route("**/v1/pools", lambda route: route.abort())
    window.page.locator("body:not(.stale) .freshness").get_by_text("db-01 has not delivered").wait_for()
    window.page.unroute("**/v1/pools")
    window.page.wait_for_selector(".freshness", state="detached")
    window.page.close()
    assert window.errors == []
