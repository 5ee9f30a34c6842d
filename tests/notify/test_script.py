"""Tests of the script destination with real scripts: the notice on standard input, failures and timeouts."""

import asyncio
import json
from pathlib import Path

import pytest

from agent.config.schema.notify import ScriptParameters
from agent.core.text.output import join_output
from agent.notify.contract import NotSentError
from agent.notify.script import ScriptDestination
from tests.notify.messages import make_message
from tests.support.loopback import is_alive
from tests.support.waiting import on_loop, until, wait_until


def script(home: Path, text: str, *arguments: str, limit_ms: int = 30_000) -> ScriptDestination:
    path = home / "tell"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return ScriptDestination(ScriptParameters(command=(str(path), *arguments), limit_ms=limit_ms))


async def send_error(destination: ScriptDestination) -> str:
    with pytest.raises(NotSentError) as caught:
        await destination.send(make_message())
    return join_output(str(caught.value), caught.value.output)


@on_loop
async def test_script_receives_notice_on_stdin_and_literal_arguments(tmp_path: Path) -> None:
    await script(tmp_path, f'cat > "{tmp_path}/got"; echo "$1" > "{tmp_path}/argument"', "$HOME; ls").send(
        make_message()
    )
    assert json.loads((tmp_path / "got").read_text()) == json.loads(make_message().json())
    assert (tmp_path / "argument").read_text() == "$HOME; ls\n"


@on_loop
async def test_script_failure_reports_exit_status_and_output(tmp_path: Path) -> None:
    why = await send_error(script(tmp_path, r"printf 'no \033[31mpager' >&2; exit 3"))
    assert why == f"{tmp_path}/tell exited with code 3: no  [31mpager"
    assert (await send_error(script(tmp_path, "exit 1"))).endswith("exited with code 1")


@on_loop
async def test_hung_script_is_killed_with_its_children(tmp_path: Path) -> None:
    hanging = script(
        tmp_path,
        f"sleep 600 & echo $! > {tmp_path}/child.new; mv {tmp_path}/child.new {tmp_path}/child; wait",
        limit_ms=100,
    )
    # Block the loop so that the timeout cannot fire before the child exists.
    asyncio.get_running_loop().call_soon(wait_until, (tmp_path / "child").exists)
    assert "timed out after 0.1 s" in await send_error(hanging)
    child = int((tmp_path / "child").read_text())
    await until(lambda: not is_alive(child))


@on_loop
async def test_missing_script_is_reported_with_remedy(tmp_path: Path) -> None:
    missing = ScriptDestination(ScriptParameters(command=(str(tmp_path / "none"),)))
    assert await send_error(missing) == (
        f"{tmp_path}/none does not exist or is not executable (install the "
        f"program and run chmod +x {tmp_path}/none)"
    )
