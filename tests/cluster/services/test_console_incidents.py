"""Tests that the console's first screen names the cause of an incident and the next step, with real agents.

Set KAGE_PAGES=all to run axe-core in both themes at both sizes, and KAGE_SCREENSHOTS to a directory to keep a
screenshot of each view.
"""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.aws_server import Rule
from tests.cluster import resync_kit
from tests.cluster.cluster import LONG_DEAD_AFTER, RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.cluster.consoles import FIRST_PORT, listens, running_consoles
from tests.console.browser_pages import CHECK_ALL, accessibility_violations, launch_browser, open_page
from tests.machines.lab import HIERARCHY, NODES, VIRTUAL_ADDRESS
from tests.machines.load_balancers import BALANCER_SETTINGS, WEB_PORT, Backends
from tests.support.forked import ROOT
from tests.support.messages import english

pytestmark = pytest.mark.cluster

SIZES = {"phone": {"width": 390, "height": 844}, "desktop": {"width": 1280, "height": 800}}
SCREENSHOTS = os.environ.get("KAGE_SCREENSHOTS")
RESYNC_SETTINGS = {
    f"{RESOURCE}.mirror-dir1.kit": "resync",
    f"{RESOURCE}.mirror-dir1.source": "db-01",
    f"{RESOURCE}.mirror-dir1.target": "db-02",
    f"{RESOURCE}.fs-dir1.depends_on": ("mirror-dir1",),
}
# Returns whether the page is live, and shows the text without scrolling.
IS_ON_FIRST_SCREEN = """text => !document.body.classList.contains("stale")
    && [...document.querySelectorAll(".verdict :is(h1, p, li, code, dt, dd), .todo :is(li, p, code)")]
        .some((box) => box.textContent.includes(text) && box.getBoundingClientRect().bottom <= innerHeight)"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with launch_browser() as launched:
        yield launched


@contextmanager
def overview(browser: Any, cluster: Cluster, node: str) -> Iterator[Any]:
    """Open the Overview of the console on `node`, and fail if a script of the page throws an error."""
    port, errors = FIRST_PORT + NODES.index(node), list[object]()
    with running_consoles(cluster, node):
        cluster.wait_until(lambda: listens(port), 3 * TIMEOUT_S, "the console listens")
        token = cluster.kage(node, "console", "--user", "on-call")["address"].partition("#")[2]
        with open_page(browser, f"http://127.0.0.1:{port}/#{token}", locale="en-GB") as page:
            page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108 (needs a Python function)
            page.wait_for_selector("#headline")
            yield page
    assert errors == []


def assert_first_screen(page: Any, incident: str, *texts: str) -> None:
    """Assert that phones and desktops show `texts` without scrolling, accessibly, and no button twice."""
    for size, theme in product(SIZES, ("light", "dark")):
        is_checked = CHECK_ALL or (size, theme) in {("phone", "dark"), ("desktop", "light")}
        page.set_viewport_size(SIZES[size])
        page.emulate_media(color_scheme=theme)
        for text in texts:
            page.wait_for_function(IS_ON_FIRST_SCREEN, arg=text, polling=100)
        if SCREENSHOTS:
            page.screenshot(path=Path(SCREENSHOTS, f"{incident}-{size}-{theme}.png"), animations="disabled")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), size
        assert not is_checked or accessibility_violations(page) == [], (size, theme)
    labels = Counter(page.locator("main button").all_text_contents())
    assert [label for label, count in labels.items() if count > 1] == []


def assert_incident(
    page: Any, cluster: Cluster, node: str, incident: str, *, shared: list[str], more: list[str]
) -> None:
    """Assert that the first screen shows all texts, and that `kage status` prints the `shared` ones too."""
    assert_first_screen(page, incident, *shared, *more)
    printed = " ".join(cluster.kage_text(node, "status").split())
    assert [text for text in shared if text not in printed] == [], printed


def quorum(reachable: int) -> str:
    return english("page.quorum-held", reachable=str(reachable), voters="3", needed="2")


def test_first_screen_explains_path_down_arbiter_outage_and_node_loss(cluster: Cluster, browser: Any) -> None:
    with overview(browser, cluster, "db-02") as page:
        cluster.network.cut("db-01", "eth1")
        path = {"node": "db-01", "paths": "eni-1"}
        shared = [english("problem.path-down", **path).rstrip("."), english("advice.repair-path", **path)]
        assert_incident(
            page, cluster, "db-02", "path-down", shared=shared, more=[str(VIRTUAL_ADDRESS), quorum(3)]
        )
        cluster.network.heal("db-01")
        cluster.wait_connected()

        cluster.cloud.set_faults(
            Rule(operation="dynamodb:*", fault="error", status=500, code="InternalServerError")
        )
        shared = ["InternalServerError", english("advice.await-aws")]
        assert_incident(page, cluster, "db-02", "arbiter", shared=shared, more=[quorum(2)])
        cluster.cloud.set_faults()
        page.get_by_text(quorum(3)).wait_for()

        cluster.wait_settled("db-01")
        cluster.power_off("db-01")
        shared = [
            english("finding.runs-alone", name=HIERARCHY, owner="db-02"),
            english("finding.nodes-lost", nodes="db-01"),
            english("advice.start-node", node="db-01"),
        ]
        assert_incident(page, cluster, "db-02", "node-lost", shared=shared, more=[quorum(2)])
        page.locator(".zoom button").last.click()
        page.get_by_text(english("page.zoom-out")).wait_for()
        page.get_by_text(f"db-02 took over {HIERARCHY}").wait_for()


def test_retry_on_a_standby_repairs_the_owner_and_maintenance_that_blocks_a_takeover_can_be_ended(
    cluster: Cluster, browser: Any
) -> None:
    with overview(browser, cluster, "db-01") as page:
        for node in NODES:
            for action in ("restore", "recover"):
                cluster.inject_fault(node, "cyde_5_0", action, "exit 1")
        mark = now_ms()
        cluster.kill_application("db-01", "cyde_5_0")
        cluster.wait_for_event(mark, "db-02", "nowhere-to-go")
        page.get_by_text(english("page.role-failed")).wait_for()
        cluster.clear_faults()
        term = cluster.hierarchy("db-02").term
        page.get_by_role("button", name=english("page.again", tag="cyde_5_0")).first.click()
        cluster.wait_in_service("db-02")
        cluster.wait_eligible("db-01")
        assert cluster.hierarchy("db-02").term == term

        cluster.wait_settled("db-02")
        cluster.kage("db-01", "maintenance", "on", "db-01")
        cluster.power_off("db-02")
        shared = ["no node takes over while db-01 is in maintenance", "kage maintenance off db-01"]
        assert_incident(page, cluster, "db-01", "maintenance", shared=shared, more=[])
        page.locator("#remedy").get_by_text(english("page.end-maintenance-of", name="db-01")).last.click()
        page.locator("dialog").get_by_role("button", name=english("page.end-maintenance")).click()
        cluster.wait_in_service("db-01")


@pytest.mark.parametrize("cluster", [{**BALANCER_SETTINGS, **LONG_DEAD_AFTER}], indirect=True)
def test_first_screen_explains_loss_of_all_backends(cluster: Cluster, browser: Any) -> None:
    backends = Backends(cluster.vpc)
    try:
        with overview(browser, cluster, "db-01") as page:
            cluster.wait_until(lambda: cluster.api("db-01").health().state != "down", TIMEOUT_S, "it serves")
            backends.kill_all()
            shared = [
                english("finding.no-backends", pool="shop"),
                english("advice.start-backends", pool="shop"),
                "kage pools",
            ]
            more = [english("page.fact-down"), "Connection refused", f"{VIRTUAL_ADDRESS}:{WEB_PORT}"]
            assert_incident(page, cluster, "db-01", "backends-down", shared=shared, more=more)
    finally:
        backends.kill_all()


@pytest.mark.parametrize("dark", [{**RESYNC_SETTINGS, **LONG_DEAD_AFTER}], indirect=True)
def test_first_screen_explains_mirror_resync(dark: Cluster, browser: Any) -> None:
    for node in NODES:
        resync_kit.install(dark.disk(node) / "kits")
    dark.boot()
    for node in NODES:
        dark.install(node, None, PYTHONPATH=f"/mnt/disk/kits:{ROOT}")
        dark.agents[node].start()
    dark.wait_until(
        lambda: all(view.copies for view in dark.hierarchy("db-01").nodes.values()),
        3 * TIMEOUT_S,
        "both kits report",
    )
    dark.wait_until(
        lambda: "must first hear from" not in dark.hierarchy("db-01").nodes["db-01"].why_not,
        TIMEOUT_S,
        "db-01 has heard from every voter",
    )
    dark.kage("db-01", "mirror", "force", "mirror-dir1", "db-01", "--lose-writes-of", "")
    with overview(browser, dark, "db-01") as page:
        values = {"node": "db-02", "in_sync": "db-01"}
        shared = [
            english("why.lacks-writes", node="db-02"),
            english("advice.keep-running", **values),
            f"{resync_kit.PERCENT} %",
        ]
        assert_incident(page, dark, "db-01", "resync", shared=shared, more=["kage mirror status"])
