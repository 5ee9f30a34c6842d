"""Tests that an agent that runs out of file descriptors does not treat this as a resource failure."""

import contextlib
import resource
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.support.loopback import KAGE, AgentProcess, loopback
from tests.support.waiting import wait_until

EXHAUSTION_S = 5.0  # More than twice `dead_after`.


@contextlib.contextmanager
def without_descriptors(agent: AgentProcess) -> Iterator[None]:
    """Prevent the agent from opening file descriptors for the duration of the block."""
    pid, kind = agent.process.pid, resource.RLIMIT_NOFILE
    usual, most = resource.prlimit(pid, kind)
    resource.prlimit(pid, kind, (0, most))
    try:
        yield
    finally:
        resource.prlimit(pid, kind, (usual, most))


def test_agent_and_resources_survive_descriptor_exhaustion(tmp_path: Path) -> None:
    with loopback(tmp_path) as cluster:
        # A forked agent inherits imported modules, which would hide a failing lazy import.
        cluster.program = KAGE
        a, b = cluster.start_both()
        began = time.monotonic()
        with without_descriptors(a), socket.socket(socket.AF_UNIX) as client:
            client.connect(str(a.runtime / "agent.sock"))
            time.sleep(EXHAUSTION_S)
        short_for_s = time.monotonic() - began
        assert a.process.poll() is None, a.log.read_text()
        wait_until(partial(a.reports_states, "a", "ISP", "ISP"))
        assert cluster.calls("quick-check") == ["a restore db", "a restore web"]
        assert not b.events("peer-lost")
        tries = a.log.read_text().count("accept() out of system resource")
        # The event loop must not spin on accept(). It tries once per second.
        assert 0 < tries <= short_for_s + 1
        assert {each.tag for each in a.events("resource-unknown")} == {"db", "web"}
