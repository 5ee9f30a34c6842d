"""Tests `kage demo` as a process, with real agents."""

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import pytest

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from tests.support import reset_guard

pytestmark = pytest.mark.slow
TIMEOUT_S = 240.0
KAGE = (sys.executable, "-m", "agent.cli.main")


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        with suppress(ApiError):
            if condition():
                return
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.1)


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


class Demo:
    """A `kage demo --json` process with a temporary directory of its own."""

    def __init__(self, stack: ExitStack, *options: str) -> None:
        reset_guard.require_safe_settings(["the demo's power switch"], None)
        self.tmp = Path(stack.enter_context(TemporaryDirectory(dir="/tmp")))
        environment = {**os.environ, "TMPDIR": str(self.tmp)}
        argv = [*KAGE, "demo", "--json", *options]
        self.process = stack.enter_context(
            subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, start_new_session=True)
        )
        stack.callback(self.process.terminate)

    def read_result(self) -> dict[str, Any]:
        assert self.process.stdout
        return json.loads(self.process.stdout.readline())

    def assert_clean_exit(self, end: Callable[[], None], code: int) -> None:
        """End the demo with `end`, and assert that none of its processes and files remain."""
        processes = psutil.Process(self.process.pid).children(recursive=True)
        assert len(processes) >= 3
        end()
        assert self.process.wait(TIMEOUT_S) == code
        wait_until(lambda: not any(map(is_alive, processes)))
        assert list(self.tmp.iterdir()) == []


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_two_demos_run_at_once_and_leave_nothing_behind(stack: ExitStack) -> None:
    plain, with_console = Demo(stack, "--keep"), Demo(stack, "--console")
    first, second = plain.read_result(), with_console.read_result()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for result in (first, second):
        assert result["killed"] != result["owner"]
        assert result["outage_s"] > 1
        assert result["lost_writes"] == 0
    with opener.open(second["console"], timeout=TIMEOUT_S) as page:
        assert page.status == 200
    with_console.assert_clean_exit(
        lambda: os.killpg(with_console.process.pid, signal.SIGKILL), -signal.SIGKILL
    )

    # An owner that loses quorum self-fences, which restarts only its own processes.
    directory, environment = Path(first["directory"]), os.environ | first["environment"]
    status = json.loads(
        subprocess.check_output([*KAGE, "status", "--json"], env=environment, timeout=TIMEOUT_S)
    )
    logs = subprocess.check_output([*KAGE, "logs", "-n", "1000"], env=environment, timeout=TIMEOUT_S)
    assert b"agent-started" in logs
    owner = status["hierarchies"][0]["owner"]
    api, log = AgentClient(directory / owner / "run/agent.sock"), directory / owner / "agent.log"
    starts = log.read_text().count("agent-started")
    for node in status["nodes"]:
        if node["name"] != owner:
            (directory / node["name"] / "power").write_text("off\n")
    wait_until(lambda: log.read_text().count("agent-started") > starts and api.status())
    with pytest.raises(OSError, match="refused"):
        opener.open(first["url"], timeout=TIMEOUT_S)
    plain.assert_clean_exit(plain.process.terminate, 0)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -signal.SIGKILL)])
def test_demo_that_is_ended_during_startup_leaves_nothing_behind(
    stack: ExitStack, number: signal.Signals, code: int
) -> None:
    demo = Demo(stack)
    wait_until(lambda: list(demo.tmp.glob("*/node-3/run")))
    demo.assert_clean_exit(lambda: os.killpg(demo.process.pid, number), code)
