"""Generates docs/images/console.png, a screenshot of a cluster after a failover.

Run it with `python -m tests.console.screenshot`.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from msgspec import structs
from playwright.sync_api import sync_playwright

from agent.api.reports import ArbiterView, EventView, TimelineReport, TimelineStep
from tests.api.example_reports import status
from tests.console.conftest import Node

SCREENSHOT = Path(__file__).parents[2] / "docs/images/console.png"
NOW = status().time
LOST_TIME = NOW - 5 * 3_600  # The time at which db-01 was lost; the switchback is three hours later.
SWITCHBACK_TIME = NOW - 2 * 3_600
STEPS = (
    ("silence of db-01", 0, 2_000),
    ("ownership", 2_110, 30),
    ("restore fs-dir1", 2_140, 420),
    ("restore cyde_5_0", 2_560, 6_800),
    ("restore cyss_cbgrn", 9_360, 1_900),
    ("restore route-vip", 11_260, 250),
    ("restore ip-vip", 11_510, 30),
)


def make_event(
    number: int, at: float, node: str, kind: str, text: str, severity: str = "info", **more: str
) -> EventView:
    """Return an event of the hierarchy groupware for the screenshot."""
    about = {"hierarchy": "groupware", **more}
    return EventView(id=number, time=at, at_ms=0, node=node, kind=kind, severity=severity, text=text, **about)


EVENTS = [
    make_event(1, LOST_TIME - 90_000, "db-01", "in-service", "The hierarchy is in service."),
    make_event(
        2,
        LOST_TIME + 2,
        "db-02",
        "peer-lost",
        "No heartbeat was received from the peer on any comm path for 2000 ms.",
        "alarm",
        peer="db-01",
    ),
    make_event(
        3,
        LOST_TIME + 2.1,
        "db-02",
        "ownership-taken",
        "Acquired ownership for term 4 with a majority of the votes.",
    ),
    make_event(4, LOST_TIME + 11.5, "db-02", "in-service", "The hierarchy is in service."),
    make_event(
        5,
        SWITCHBACK_TIME - 1_200,
        "db-02",
        "peer-alive",
        "The peer is reachable (previous state: lost).",
        peer="db-01",
    ),
    make_event(6, SWITCHBACK_TIME, "db-02", "command", "in-service groupware --node db-01"),
    make_event(
        7, SWITCHBACK_TIME + 2, "db-02", "out-of-service", "The hierarchy is out of service on this node."
    ),
    make_event(8, SWITCHBACK_TIME + 11.4, "db-01", "in-service", "The hierarchy is in service."),
]
FAILOVER = TimelineReport(
    hierarchy="groupware",
    node="db-02",
    cause="failover",
    why="the owner is lost",
    start_time=LOST_TIME,
    total_ms=11_540,
    complete=True,
    steps=[TimelineStep(name=name, start_ms=start, length_ms=length) for name, start, length in STEPS],
)


def main() -> None:
    """Open the console of a fake node in Chromium and save the screenshot."""
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as running:
        node = Node(Path(folder), "db-01")
        node.agent.statuses = [
            structs.replace(status(), quorum="majority", arbiter=ArbiterView(kind="dynamodb"))
        ]
        node.agent.stored_events, node.agent.stored_timelines = EVENTS, [FAILOVER]
        node.start()
        browser = running.chromium.launch(executable_path="/usr/bin/chromium", args=["--no-sandbox"])
        size = {"width": 1280, "height": 860}
        page = browser.new_page(viewport=size, locale="en-GB", timezone_id="Asia/Tokyo")
        page.set_default_timeout(120_000)
        page.goto(f"{node.url}/#token={node.link()}")
        page.get_by_text("Failover to db-02").wait_for()
        page.screenshot(path=SCREENSHOT, animations="disabled")
        browser.close()
        node.stop()


if __name__ == "__main__":
    main()
