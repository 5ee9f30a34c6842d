"""Breaks real applications under real agents, and verifies that none is healthy while its clients fail.

Each row has a hierarchy of its own in one shared cluster. Local recovery and failover are disabled, so that
the fault lasts.
"""

import json
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, require
from tests.systemd.applications import APPLICATIONS, FAULTS, PRELUDE, WEB_SERVER
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

# The slowest rows are detected after two check timeouts of 10 s. The rest is an allowance for a busy host.
DETECTION_S = 90.0
SAMPLES = 3  # The number of further comparisons of the client's result with the state.
HIERARCHY = """
[hierarchy.NAME]
nodes = ["db-01", "db-02"]
[hierarchy.NAME.resource.NAME]
check_interval = "2s"
local_recovery = false
failover = false
"""
TABLE = {
    "service": ("killed", "terminated"),
    "restarting": ("crash-loop",),
    "wrapper": ("killed", "terminated"),
    "initscript": ("killed", "terminated"),
    "container": ("killed", "deleted", "killed-with-engine"),
    "generic": ("killed", "frozen", "status-500"),
    "ocf": ("killed", "terminated", "frozen"),
    "postgresql": ("killed", "terminated", "frozen"),
    "mariadb": ("killed", "terminated", "frozen"),
    "http": ("status-500", "empty-page", "frozen"),
}
IN_CI = {
    ("restarting", "crash-loop"),
    ("wrapper", "killed"),
    ("initscript", "killed"),
    ("http", "status-500"),
}


class Row(NamedTuple):
    """One application, and the way in which it is broken."""

    application: str
    fault: str

    @property
    def name(self) -> str:
        """Return the name of the row's hierarchy, resource and unit."""
        return f"{self.application}-{self.fault}"

    def fill(self, text: str) -> str:
        """Replace the placeholders in one of the application's texts."""
        port = str(8_000 + ROWS.index(self))
        return text.replace("PLACE", f"/srv/{self.name}").replace("NAME", self.name).replace("PORT", port)


ROWS = [Row(application, fault) for application, faults in TABLE.items() for fault in faults]


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a cluster that runs the application of every selected row on db-01."""
    require(SYSTEMD)
    selected = {item.name for item in request.session.items if item.path == request.path}
    config, files, setup = CLUSTER_TABLES, dict[str, str](), list[str]()
    for row in ROWS:
        if any(name.endswith(f"[{row.name}]") for name in selected):
            application = APPLICATIONS[row.application]
            config += row.fill(f"{HIERARCHY}{application.resource}\n")
            own_files = {"PLACE/server": WEB_SERVER, **application.files}
            files |= {row.fill(path): row.fill(text) for path, text in own_files.items()}
            setup.append(row.fill(application.setup))
    started = Cluster(tmp_path_factory.mktemp("clients"), config, files)
    try:
        started.start(setup)
        yield started
    finally:
        started.stop()


def is_served(cluster: Cluster, row: Row) -> bool:
    """Run the application's client on the other node, and return whether it was served."""
    try:
        cluster.boxes["db-02"].run("sh", "-c", row.fill(APPLICATIONS[row.application].client))
    except subprocess.CalledProcessError:
        return False
    return True


def is_healthy(cluster: Cluster, row: Row) -> bool:
    """Return whether `kage status` shows the row's service as healthy, apart from its standby.

    The standby is not ready for a database or a container, because only db-01 has the data or the image.
    """
    status = json.loads(cluster.boxes["db-01"].run("kage", "status", "--json", check=False))
    (verdict,) = (view["verdict"] for view in status["hierarchies"] if view["name"] == row.name)
    state, reasons = status["health"]["services"][row.name], [reason["id"] for reason in verdict["why"]]
    return state == "healthy" or (state == "degraded" and reasons == ["unready"])


@pytest.mark.cluster
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    "row",
    [
        pytest.param(row, id=row.name, marks=pytest.mark.slow if row in IN_CI else pytest.mark.long)
        for row in ROWS
    ],
)
def test_state_is_not_healthy_while_client_fails(cluster: Cluster, row: Row) -> None:
    wait_until(
        lambda: is_served(cluster, row) and is_healthy(cluster, row), TIMEOUT_S, "healthy and served", 1
    )

    cluster.boxes["db-01"].run("sh", "-ec", row.fill(f"{PRELUDE}; {FAULTS[row.fault]}"))
    wait_until(lambda: not is_served(cluster, row), TIMEOUT_S, "the fault reaches the client", 0.2)
    wait_until(lambda: not is_healthy(cluster, row), DETECTION_S, "the state is no longer healthy", 0.5)

    for _ in range(SAMPLES):
        assert not is_healthy(cluster, row) or is_served(cluster, row)
