"""`kage lab check` against the AWS test server and real agents, with a client that writes in the VPC."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.aws_server.lab_endpoint import GUARDED_KAGE, LabEndpoint
from tests.cluster.cluster import GRANT_MS, RESOURCE, Cluster
from tests.machines.machine import PATH, CommandFailedError
from tests.machines.network import Fault
from tests.machines.reference import KAGE, NODES, environment
from tests.support.logs import LOGS

pytestmark = pytest.mark.cluster


class Machines:
    """The lab's hosts as namespaces. The VPC's own machine is the client."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.self_fenced: list[str] = []
        self._stopped = set[str]()

    def run(self, host: str, script: str) -> tuple[int, str]:
        machine = self._cluster.machines.get(host, self._cluster.vpc)
        # The client has only the system's Python, without Kagemusha.
        env = {**environment(host), "PATH": f"{Path(KAGE).parent}:{PATH}"} if host in NODES else {}
        try:
            return 0, machine.run("sh", "-c", script, env=env, timeout_s=300)
        except CommandFailedError as error:
            return error.code, error.output

    def apply(self, stopped: set[str], isolated: set[tuple[str, str]]) -> None:
        self._cluster.network.set_faults(*(Fault(node, device) for node, device in isolated))
        for node, machine in self._cluster.machines.items():
            if node in stopped:
                machine.power_off()
            elif not machine.on:
                if node not in self._stopped:
                    self.self_fenced.append(node)
                machine.power_off()  # Reap a machine that has reset itself.
                self._cluster.start(node)
        self._stopped = stopped


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """Provide a cluster that no other test reuses, because this one changes the VPC's routing rules."""
    data = tmp_path / "data"  # A mirror needs one kernel per node, so the nodes share this directory instead.
    data.mkdir()
    with Cluster({f"{RESOURCE}.fs-dir1.device": str(data)}) as own:
        request.node.stash[LOGS] = own.log_tails
        own.start()
        own.begin_on("db-01")
        own.wait_settled("db-01")
        yield own


@pytest.mark.long
def test_lab_check_measures_each_outage_and_restores_the_lab(cluster: Cluster, tmp_path: Path) -> None:
    def connect() -> HTTPConnection:
        connection = HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(cluster.cloud.path))
        return connection

    cluster.cloud.route_local_traffic(cluster.vpc, cluster.world.destination)
    machines = Machines(cluster)
    with closing(LabEndpoint(cluster.world, connect, machines, tmp_path)) as endpoint:
        acls = endpoint.acls()
        options = (
            "--yes",
            "--timeout",
            "60s",
            "--rejoin-timeout",
            "60s",
            "--report",
            str(tmp_path / "report"),
        )
        done = subprocess.run(
            [*GUARDED_KAGE, "lab", "check", str(tmp_path), *options],
            env=endpoint.environment(),
            capture_output=True,
            text=True,
            timeout=400,
            check=False,
        )
        print(done.stderr, done.stdout)
        assert done.returncode == 0
        assert (endpoint.acls(), endpoint.stopped()) == (acls, set())
    report = json.loads((tmp_path / "report.json").read_text())
    assert [step["outcome"] for step in report["steps"]] == ["passed"] * 3
    switchover, stop, partition = (step["takeover"]["outage_ms"] for step in report["steps"])
    assert switchover > 0
    assert min(stop, partition) > GRANT_MS / 2, "the standby waits until it has declared the owner lost"
    assert machines.self_fenced == ["db-01"]
    assert cluster.in_service("db-01")
    assert (tmp_path / "report.txt").read_text() in done.stdout
    assert not list(cluster.vpc.path("/run").glob("kage-lab-check.*"))
