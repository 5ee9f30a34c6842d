"""Tests that planned changes disturb no client of a pool of gunicorn instances behind HAProxy.

gunicorn is stopped with SIGKILL, so only the drain protects the requests in flight.
"""

import socket
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from agent.api.reports.pools import InstanceView
from agent.config.toml.host_port import HostPort
from tests.cluster.traffic.clients import HOST_NAME, PAUSE_S, Session, Traffic
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import BackgroundClient
from tests.support.capabilities import ROOT, needs, program
from tests.support.loopback import KAGE
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.support.workers import POOL_TIMEOUT_S, WORKERS, WorkerCluster

pytestmark = [pytest.mark.start_first, needs(ROOT, program("haproxy"), program("gunicorn"))]

# gunicorn's manual advises a long keep-alive time behind a load balancer.
SCRIPT = """#!/bin/sh
pid_file={home}/$KAGE_NODE.pid
case $KAGE_ACTION in
restore)
    EXECUTION_LOG={home}/executions PYTHONDONTWRITEBYTECODE=1 setsid gunicorn wsgi_site \\
        --pythonpath {source} --chdir {home} --bind 127.91.1.1${{KAGE_NODE#w}}:{port} \\
        --threads 16 --keep-alive 75 >>{home}/gunicorn.log 2>&1 &
    echo $! >"$pid_file" ;;
remove)
    test ! -e "$pid_file" || kill -KILL "-$(cat "$pid_file")"
    rm -f "$pid_file" ;;
quick-check)
    kill -0 "$(cat "$pid_file")" ;;
esac
"""
# The pool is at `max` after the first step, so the load on this host does not scale it.
# Only one node runs HAProxy, because all nodes share this host and therefore its listening port.
TABLES = """
[hierarchy.web]
nodes = ["a"]

[hierarchy.web.resource.lb-web]
kit = "haproxy"
listen = ["{at}"]
certificates = "{home}/shop.pem"
access_log_to = "127.0.0.1:{log_port}"
pool = "shop"

[pool.shop]
nodes = ["w1", "w2", "w3"]
min = 1
max = 2
port = {port}
check_path = "/health"
affinity = "active"
drain_session_timeout = "1s"

[pool.shop.resource.shop-app]
kit = "generic"
id = "shop"
restore = "{home}/site"
remove = "{home}/site"
quick_check = "{home}/site"
"""


class Shop(WorkerCluster):
    """A cluster that runs gunicorn on up to two of three workers, behind HAProxy with TLS."""

    def __init__(self, home: Path, log_port: int) -> None:
        super().__init__(home)
        self.at, port = HostPort("127.91.1.100", free_port()), free_port()
        config = home / "cluster.toml"
        cluster, _, _ = config.read_text().partition("[hierarchy.app]")
        cluster = cluster.replace('heartbeat_interval = "100ms"\n', "")
        config.write_text(cluster + TABLES.format(at=self.at, port=port, home=home, log_port=log_port))
        (home / "site").write_text(SCRIPT.format(home=home, port=port, source=Path(__file__).parent))
        (home / "site").chmod(0o755)

    def install_certificate(self, certificate: bytes, key: bytes) -> None:
        """Overwrite the load balancer's certificate file, as a renewal does."""
        (self.home / "shop.pem").write_bytes(certificate + key)

    def processes(self) -> dict[str, str]:
        """Return the pid of gunicorn on each worker that runs it."""
        pids = {}
        for worker in WORKERS:
            with suppress(FileNotFoundError):
                pids[worker] = (self.home / f"{worker}.pid").read_text()
        return pids

    def instances(self) -> list[InstanceView]:
        """Return the pool's instances as the coordinator reports them."""
        return pool.instances if (pool := self.pool("a")) else []

    def has_settled(self, count: int) -> bool:
        """Return whether exactly `count` instances run, and none is being started, drained or rolled."""
        if (pool := self.pool("a")) is None or pool.rolling:
            return False
        states = [(one.belongs, one.state, one.drain) for one in pool.instances if one.state != "down"]
        return states == [(True, "up", "")] * count

    def kage(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a `kage` command on node b, which is not the pool's coordinator."""
        return subprocess.Popen((*KAGE, *arguments, "--socket", str(self.home / "b/run/agent.sock")))

    def close(self) -> None:
        """Kill the agents, gunicorn and HAProxy."""
        super().close()
        for process in psutil.process_iter(["cmdline"]):
            if any(str(self.home) in word for word in process.info["cmdline"] or ()):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


class Users:
    """New clients that arrive continuously, and one session on each worker that runs an instance."""

    def __init__(self, shop: Shop, traffic: Traffic, stack: ExitStack) -> None:
        self._shop, self._traffic, self._stack = shop, traffic, stack
        self._sessions = dict[str, Session]()
        self.clients = [
            stack.enter_context(BackgroundClient(partial(traffic.visit, method), PAUSE_S))
            for method in ("GET", "POST")
        ]

    def errors(self) -> list[str]:
        """Return the errors of all clients so far."""
        return [error for client in self.clients for error in client.errors]

    def wait_for(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail at the first error of a client.

        A WebSocket would prolong a drain to `drain_request_timeout`. Its user therefore leaves in the drain's
        last stage, and the stream must last until then.
        """

        def is_met() -> object:
            assert self.errors() == []
            for instance in self._shop.instances():
                session = self._sessions.get(instance.node)
                if instance.drain == "requests" and session and session.is_streaming:
                    session.end_stream()
            return condition()

        wait_until(is_met, 2 * POOL_TIMEOUT_S)

    def open_sessions(self) -> None:
        """Start a session on each instance that has none, once that instance serves new clients."""
        for worker in self._shop.processes().keys() - self._sessions.keys():
            self.wait_for(partial(self._serves, worker))
            session = self._stack.enter_context(closing(Session(self._traffic, worker)))
            self._sessions[worker] = session
            self.clients += session.clients

    def _serves(self, worker: str) -> bool:
        """Return whether the load balancer sends requests to `worker`, however busy that worker is."""
        if worker not in self._traffic.cookies:
            return False
        with closing(self._traffic.connect()) as connection:
            return (
                self._traffic.send(connection, "GET", "/", {"Cookie": self._traffic.cookies[worker]})
                == worker
            )

    def verify(self, drained: set[str]) -> None:
        """Assert that only the sessions on the `drained` workers have moved, and close those sessions."""
        clients = [client for session in self._sessions.values() for client in session.active_clients]
        counts = [(client, len(client.answers)) for client in clients]
        self.wait_for(lambda: all(len(client.answers) > count for client, count in counts))
        assert {worker for worker, session in self._sessions.items() if not session.is_streaming} == drained
        for worker, session in list(self._sessions.items()):
            responders = {answer for client in session.clients for answer in client.answers}
            if worker in drained:
                assert responders > {worker}
                self._sessions.pop(worker).close()
            else:
                assert responders == {worker}


@pytest.fixture
def shop() -> Iterator[Shop]:
    """Provide a cluster whose agents are not started yet."""
    with (
        # A short directory name keeps the socket paths within the length limit.
        tempfile.TemporaryDirectory(prefix="kage-mixed-") as folder,
        socket.socket(type=socket.SOCK_DGRAM) as access_log,
    ):
        access_log.bind(("127.0.0.1", 0))
        with closing(Shop(Path(folder), access_log.getsockname()[1])) as cluster:
            yield cluster
            for agent in cluster.started:  # pytest shows this output if the test has failed.
                print(agent.log.name, agent.log.read_text(), sep="\n")


def scale_out(shop: Shop, users: Users) -> None:
    """Add a second instance."""
    worker = min({*WORKERS} - shop.processes().keys())
    assert shop.kage("pool", "start", "shop", "--node", worker).wait(POOL_TIMEOUT_S) == 0
    users.wait_for(lambda: shop.has_settled(2))
    users.verify(drained=set())


def roll(shop: Shop, users: Users) -> None:
    """Restart both instances, one at a time."""
    before = shop.processes()
    assert shop.kage("pool", "roll", "shop", "--settle", "100ms").wait(POOL_TIMEOUT_S) == 0
    users.wait_for(lambda: not before.items() & shop.processes().items() and shop.has_settled(2))
    users.verify(drained=set(before))


def maintain_worker(shop: Shop, users: Users) -> None:
    """Move one instance to the free worker, and end the maintenance."""
    worker = min(shop.processes())
    with shop.kage("maintenance", "on", worker, "--move", "--timeout", "2min") as command:
        users.wait_for(lambda: command.poll() is not None)
    assert command.returncode == 0
    assert worker not in shop.processes()
    assert shop.kage("maintenance", "off", worker).wait(POOL_TIMEOUT_S) == 0
    users.wait_for(lambda: shop.has_settled(2))
    users.verify(drained={worker})


def test_planned_changes_fail_repeat_and_cut_nothing(shop: Shop) -> None:
    # A client cannot trust two self-signed certificates that have the same subject.
    old, renewed = make_pem("old.example.com", HOST_NAME, days=(-30, 60)), make_pem(HOST_NAME)
    traffic = Traffic(shop.at, (old[0] + renewed[0]).decode())
    shop.install_certificate(*old)
    shop.start_agents("a", "b", *WORKERS)
    wait_until(lambda: shop.has_settled(1) and _is_served(traffic), POOL_TIMEOUT_S)
    first_request = len(traffic.request_ids)

    with ExitStack() as stack:
        users = Users(shop, traffic, stack)
        for change in (scale_out, roll, maintain_worker):
            users.open_sessions()
            change(shop, users)
        users.open_sessions()
        assert traffic.served_certificate() == old[0].decode()
        shop.install_certificate(*renewed)
        users.wait_for(lambda: traffic.served_certificate() == renewed[0].decode())
        users.verify(drained=set())

    assert users.errors() == []
    executions = Counter((shop.home / "executions").read_text().split())
    assert {executions[request_id] for request_id in traffic.request_ids[first_request:]} == {1}


def _is_served(traffic: Traffic) -> bool:
    """Return whether a request succeeds."""
    with suppress(OSError):
        return bool(traffic.visit())
    return False
