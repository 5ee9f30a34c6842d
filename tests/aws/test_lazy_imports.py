"""Tests that botocore is not imported unless AWS is used. They inspect `sys.modules` instead of measuring
time.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.in_process_agent import write_config

pytestmark = pytest.mark.slow

HEAVY_MODULES = ("boto3", "botocore", "urllib3", "s3transfer")
START = """
import asyncio, sys
from pathlib import Path
from agent.config.load import load
from agent.core.ids import NodeId
from agent.executor.factory import KitFactory
from agent.runtime.external import ExternalRequests
from recovery_kits.registry import kits

async def start() -> None:
    config = load(Path(sys.argv[1]), kits())
    box = KitFactory(NodeId("a"), config, Path(sys.argv[2]))
    box.make(config)
    outside = ExternalRequests(NodeId("a"), config, lambda: 0, lambda event: None)
    await box.warm_up()
    await outside.warm_up()
    await outside.close()
    box.close()

asyncio.run(start())
"""


def imported_heavy_modules(code: str, *arguments: str) -> list[str]:
    """Run `code` in a new interpreter and return the `HEAVY_MODULES` that it imported."""
    tell = f"\nimport sys; print('loaded', *(each for each in {HEAVY_MODULES!r} if each in sys.modules))"
    command = [sys.executable, "-c", code + tell, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1].split()[1:]


@pytest.mark.parametrize("command", ["status", "nodes", "events", "metrics"])
def test_cli_subcommand_imports_no_aws_libraries(tmp_path: Path, command: str) -> None:
    """Run the subcommand to completion through `main`, with no agent listening on the socket."""
    code = f"""
from agent.terminal.exits import NO_AGENT
from agent.cli.main import main
assert main(["--socket", {str(tmp_path / "none.sock")!r}, {command!r}]) == NO_AGENT
"""
    assert imported_heavy_modules(code) == []


def test_agent_without_aws_configuration_imports_no_aws_libraries(tmp_path: Path) -> None:
    assert imported_heavy_modules(START, str(write_config(tmp_path)), str(tmp_path)) == []
