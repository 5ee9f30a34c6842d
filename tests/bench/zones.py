"""Measure the outage when an availability zone fails and an AWS service is disturbed at the same moment.

Each cell of the matrix is a reference cluster of its own with the `conservative` preset. A cell fails if the
surviving node resets itself, or if the service does not return. The delays are assumptions, not measurements
of AWS.
"""

import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tests.aws_server.faults import Rule, latency
from tests.bench.figures import Figure
from tests.machines import cloud, name_server
from tests.machines.client import Client, now_s
from tests.machines.lab import NODES, ClusterLab
from tests.machines.machine import Process, WaitTimeoutError
from tests.machines.supervisor import ForkedAgent, SupervisedAgent

OWNER, STANDBY = NODES
ROLES = {"owner": OWNER, "standby": STANDBY}
NAME_SERVERS = ("10.0.0.53", "10.0.0.54")
ENDPOINT = f"http://aws.test:{cloud.PORT}"
SETTINGS = {"cluster.preset": "conservative"}
DEAD_AFTER_S = 10.0
# A lease that is not renewed expires within `dead_after`, so a reset would happen within this time.
OBSERVATION_S = 1.5 * DEAD_AFTER_S
TIMEOUT_S = 180.0
# If /etc/resolv.conf is a link into /run, its target is missing from the node's own /run.
_USE_NAME_SERVERS = """
target=$(readlink -m /etc/resolv.conf)
case $target in /run/*) install -D /dev/null "$target" ;; esac
printf 'nameserver %s\\n' "$@" >/run/name-servers
mount --bind /run/name-servers "$target"
"""


@dataclass(frozen=True)
class Disturbance:
    """A fault of an AWS service that starts when the zone fails."""

    rule: Rule | None = None
    duration_s: float | None = None  # None if the fault lasts until the end of the measurement.
    stops_name_server: bool = False


DISTURBANCES = {
    "nothing else": Disturbance(),
    "arbiter fails for 7 s": Disturbance(
        Rule(operation="dynamodb:*", fault="error", status=500, code="InternalServerError"), 7
    ),
    "arbiter takes 3 s": Disturbance(latency(3, "dynamodb:*")),
    "EC2 takes 3 s": Disturbance(latency(3, "ec2:*")),
    "EC2 fails for 60 s": Disturbance(Rule(operation="ec2:*", fault="error", code="Unavailable"), 60),
    "first resolver is dead": Disturbance(stops_name_server=True),
}


class ZoneLab(ClusterLab):
    """The reference cluster with the `conservative` preset, and two name servers that resolve AWS's name."""

    SUPERVISOR_CLASS = ForkedAgent
    POLL_INTERVAL_S, CLIENT_INTERVAL_S = 1.0, 0.1  # Several labs share the host.

    def __init__(self) -> None:
        super().__init__(SETTINGS)
        self._name_servers = list[Process]()
        self._client: Client

    def _create_agent(self, name: str, **env: str) -> SupervisedAgent:
        return super()._create_agent(name, AWS_ENDPOINT_URL=ENDPOINT, **env)

    def start_fresh(self) -> None:
        """Discard the cluster of an earlier measurement, and start the name servers and the agents."""
        if self._name_servers:
            self._name_servers[0].send(signal.SIGCONT)
            self._name_servers[0].resume()
            self._name_servers.clear()
            self.reset(SETTINGS)
        for address in NAME_SERVERS:
            self.vpc.run("ip", "address", "replace", f"{address}/32", "dev", "lo")
            argv = (sys.executable, "-I", "-S", name_server.__file__, address, cloud.ADDRESS)
            self._name_servers.append(self.vpc.spawn(*argv, log="name-server.log"))
        self.boot()
        for node in NODES:
            self.machines[node].run("sh", "-ec", _USE_NAME_SERVERS, "sh", *NAME_SERVERS)
            self.agents[node].start()

    def wait_protected(self) -> None:
        """Wait until the client is served and the standby can take over."""
        self.wait_until(lambda: any(map(self.in_service, NODES)), TIMEOUT_S, "the service runs")
        self.begin_on(OWNER)
        self._client = self.start_client()
        self.wait_until(self._is_protected, TIMEOUT_S, "both nodes are eligible and vote for the owner")
        self._wait_until_served(OWNER, now_s())

    def lose_zone(self, lost: str, disturbance: Disturbance) -> float:
        """Fail the zone of the node `lost` with a disturbance, and return the client's outage in seconds."""
        survivor = STANDBY if lost == OWNER else OWNER
        self.cloud.set_faults(*filter(None, [disturbance.rule]))
        if disturbance.stops_name_server:
            self._name_servers[0].send(signal.SIGSTOP)  # Unlike a closed port, this sends no ICMP error.
        since = now_s()
        self.network.cut(lost)
        self.power_off(lost)
        if disturbance.duration_s is not None:
            time.sleep(max(0.0, since + disturbance.duration_s - now_s()))
            self.cloud.set_faults()
        self.wait_until(
            lambda: self._require_on(survivor) and self.in_service(survivor), TIMEOUT_S, "the service runs"
        )
        self._wait_until_served(survivor, now_s())
        until = now_s() + OBSERVATION_S
        self._wait_until_served(survivor, until)
        return self._client.outage_s(since, until)

    def _is_protected(self) -> bool:
        views = [self.hierarchy(node) for node in NODES]
        return all(
            view.authority is not None
            and all(view.nodes[node].eligible and node in view.authority.votes for node in NODES)
            and all(view.authority.votes[node].candidate == OWNER for node in NODES)
            for view in views
        )

    def _wait_until_served(self, node: str, after: float) -> None:
        self.wait_until(
            lambda: self._require_on(node) and now_s() > after and self._client.working_since(after),
            TIMEOUT_S,
            "the client is served",
        )

    def _require_on(self, node: str) -> bool:
        assert self.machines[node].on, f"{node} reset itself although its zone did not fail"
        return True


@contextmanager
def open_labs(count: int) -> Iterator[list[ZoneLab]]:
    """Provide labs whose nodes are powered off."""
    with ExitStack() as stack:
        yield [stack.enter_context(ZoneLab()) for _ in range(count)]


def measure(labs: Sequence[ZoneLab], cells: Sequence[tuple[str, str]]) -> list[float]:
    """Return the outage in seconds of each cell, which is a key of `ROLES` and one of `DISTURBANCES`.

    The cells mostly wait, so they run side by side, each in its own lab. No zone fails until all clusters
    have started, because starting takes much CPU time.
    """

    def run_cell(lab: ZoneLab, cell: tuple[str, str]) -> float:
        role, disturbance = cell
        try:
            outage_s = lab.lose_zone(ROLES[role], DISTURBANCES[disturbance])
        except (AssertionError, WaitTimeoutError) as error:
            error.add_note(f"The {role}'s zone was lost ({disturbance}).\n{lab.log_tails()}")
            raise
        print(f"    {role}, {disturbance}: {outage_s:.1f} s", file=sys.stderr, flush=True)
        return outage_s

    for lab in labs:
        lab.start_fresh()
    with ThreadPoolExecutor(len(labs)) as pool:
        list(pool.map(ZoneLab.wait_protected, labs))
        return list(pool.map(run_cell, labs, cells))


def figures(times: int) -> Iterator[Figure]:
    """Measure every cell of the matrix `times` times."""
    with open_labs(len(DISTURBANCES)) as labs:
        for role in ROLES:
            cells = [(role, disturbance) for disturbance in DISTURBANCES]
            rounds = [measure(labs, cells) for _ in range(times)]
            load = f"load {os.getloadavg()[0]:.1f}"
            for disturbance, outages in zip(DISTURBANCES, zip(*rounds, strict=True), strict=True):
                yield Figure(f"{role}'s zone lost, {disturbance}: outage", "s", outages, details=load)
