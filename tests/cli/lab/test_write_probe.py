"""Tests of the write probe, run as the shell command that the client instance receives."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.cli.lab.client import probe_command
from tests.machines.machine import wait_until

pytestmark = pytest.mark.slow


class Rig:
    """A running probe, and a database whose responses the test sends one by one."""

    def __init__(self, listener: socket.socket, marker: Path, probe: subprocess.Popen[str]) -> None:
        self.listener, self.marker, self.probe = listener, marker, probe

    def respond(self, response: bytes) -> None:
        connection, _ = self.listener.accept()
        with connection:
            connection.recv(64)
            connection.sendall(response)


@pytest.fixture
def rig(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Rig]:
    marker = tmp_path / "marker"
    marker.touch()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        command = probe_command(*listener.getsockname(), marker, *request.param)
        with subprocess.Popen(
            ["sh", "-c", command], env={"PATH": os.defpath}, stdout=subprocess.PIPE, text=True
        ) as probe:
            started = Rig(listener, marker, probe)
            started.respond(b"ok 7\n")
            yield started


@pytest.mark.parametrize("rig", [(30, 30)], indirect=True)
def test_probe_counts_unacknowledged_time_and_reused_line_numbers(rig: Rig) -> None:
    wait_until(rig.marker.read_text, 30, "the probe is measuring")
    for _ in range(3):
        rig.respond(b"")
        time.sleep(0.1)
    rig.marker.unlink()
    rig.listener.settimeout(0.05)
    line = 6
    while rig.probe.poll() is None:
        try:
            rig.respond(b"ok %d\n" % line)
        except TimeoutError:
            continue
        line += 1
    result = json.loads(rig.probe.communicate()[0])
    assert result["outage_ms"] >= 200
    assert result["lost_writes"] == 2


@pytest.mark.parametrize("rig", [(30, 0.1)], indirect=True)
def test_open_port_without_acknowledgements_is_an_outage_that_did_not_end(rig: Rig) -> None:
    wait_until(rig.marker.read_text, 30, "the probe is measuring")
    rig.marker.unlink()
    assert json.loads(rig.probe.communicate()[0]) == {"outage_ms": None, "writes": 1, "lost_writes": 0}


@pytest.mark.parametrize("rig", [(0.1, 0.1)], indirect=True)
def test_abandoned_probe_ends_by_itself_without_a_measurement(rig: Rig) -> None:
    assert (rig.probe.communicate()[0], rig.probe.returncode) == ("", 1)
    assert not rig.marker.exists()
