"""Tests the web console with real agents: switchovers, drills, and the loss of the node that serves the
page.
"""

import json
import re
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from agent.api.event_filter import HistoryQuery
from tests.cluster.cluster import GRANT_MS, TIMEOUT_S, Cluster
from tests.cluster.consoles import FIRST_PORT, listens, running_consoles
from tests.console.browser_pages import launch_browser, open_page
from tests.machines.lab import HIERARCHY, NODES
from tests.support.messages import english

pytestmark = pytest.mark.cluster


@pytest.fixture
def consoles(cluster: Cluster) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Provide a console process for each node's agent."""
    with running_consoles(cluster, *NODES) as started:
        yield started


def duration_s(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def find_owner(page: Any, node: str) -> Any:
    """Return a locator for the statement that the service runs on `node`, with or without a standby."""
    return (
        page.locator(".verdict").get_by_text(re.compile(f"{HIERARCHY} (is in service|runs) on {node}")).first
    )


def test_console_switchover_matches_plan_and_page_survives_node_loss(
    cluster: Cluster,
    consoles: dict[str, subprocess.Popen[bytes]],
) -> None:
    url = f"http://127.0.0.1:{FIRST_PORT + 1}/"
    cluster.wait_until(lambda: listens(FIRST_PORT + 1), TIMEOUT_S, "the console listens")
    token = cluster.kage("db-02", "console")["address"].partition("#")[2]
    # The plan's estimates use the times of this drill.
    cluster.kage("db-02", "drill", "in-service", HIERARCHY, "--back", "--yes")
    with launch_browser() as browser:
        page = open_page(browser, f"{url}#{token}")
        find_owner(page, "db-01").wait_for()
        cluster.network.cut("db-02")  # Its console stays reachable, as through a tunnel.
        page.get_by_text("Live from db-01").wait_for()
        find_owner(page, "db-01").wait_for()
        cluster.network.heal("db-02")
        cluster.wait_connected()
        cluster.wait_eligible("db-02")
        page.reload()  # The page prefers the node that has served it.
        since = cluster.status("db-02").time
        with page.expect_response("**/v1/plan") as answer:
            page.get_by_text("Switch over to db-02…").click()
        (planned,) = answer.value.json()["hierarchies"]
        page.get_by_text("Switch over to db-02 now").click()
        find_owner(page, "db-02").wait_for()
        (known,) = cluster.api("db-02").availability(HistoryQuery(since=since)).hierarchies
        measured_ms = 1_000 * known.planned_s
        print(f"planned {planned['out_ms']} ms, measured {measured_ms:.0f} ms")
        names = [step.name for step in cluster.timelines("db-02")[0].steps if "remove" not in step.name]
        assert names == [each["name"] for each in planned["steps"] if "remove" not in each["name"]]

        cluster.wait_eligible("db-01")
        consoles["db-02"].send_signal(signal.SIGSTOP)  # Connections hang, as they would with a dead host.
        cluster.power_off("db-02")
        late_s = duration_s(find_owner(page, "db-01").wait_for)
        print(f"the page is right {late_s:.1f} s after a power cut; dead_after is {GRANT_MS} ms")
        page.get_by_text("Live from db-01").wait_for()


def test_administrator_runs_node_lost_drill_through_console(
    cluster: Cluster,
    consoles: dict[str, subprocess.Popen[bytes]],
) -> None:
    url = f"http://127.0.0.1:{FIRST_PORT + 1}"

    def ask(target: str, token: str, body: object = None) -> Any:
        content = None if body is None else json.dumps(body).encode()
        asked = urllib.request.Request(f"{url}{target}", content, {"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(asked, timeout=10 * TIMEOUT_S) as answer:
            return json.load(answer)

    cluster.wait_until(lambda: listens(FIRST_PORT + 1), TIMEOUT_S, "the console listens")
    address = cluster.kage("db-02", "console", "--administrator", "--user", "m.sato")["address"]
    session = ask("/v1/session", address.partition("#token=")[2], {})["token"]
    answer = ask("/v1/drills", session, {"event": "node-lost", "name": "db-01"})
    assert answer["text"] == f"{HIERARCHY} is in service on db-02"
    (drill,) = ask("/v1/drills", session)["drills"]
    (moved,) = drill["hierarchies"]
    planned, measured = (
        [step["name"] for step in told["steps"]] for told in (moved["planned"], moved["timeline"])
    )
    assert planned == measured
    assert (drill["node"], drill["user"]) == ("db-02", "m.sato")
    assert "</svg>" in cluster.machines["db-02"].path(drill["picture"]).read_text()
    events = cluster.api("db-02").history(HistoryQuery(since=drill["start_time"], here=True)).events
    (told,) = [each.text for each in events if each.kind == "drill"]
    assert told.startswith(f"{english('asked-by', what='node-lost db-01', user='m.sato')}: ")
