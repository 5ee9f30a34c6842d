"""Tests that the agent defers slow imports, so that they do not delay its first heartbeats."""

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_daemon_import_defers_web_server_file_watcher_and_botocore() -> None:
    late = ("agent.server.main", "uvicorn", "starlette", "watchdog", "botocore")
    looking = f"import sys, agent.daemon.main; print([each for each in {late} if each in sys.modules])"
    seen = subprocess.run(
        [sys.executable, "-c", looking], capture_output=True, text=True, timeout=20, check=True
    )
    assert seen.stdout == "[]\n"
