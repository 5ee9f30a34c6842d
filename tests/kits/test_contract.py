"""Tests that the kit contract suite and its pytest plugin detect kits that violate the contract."""

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

from recovery_kits.contract import Check, CommandFailed, Kit
from recovery_kits.testing import KitContract, Subject, contract_of, tools
from tests.kits.fakes import ScriptedRunner
from tests.machines.machine import PROJECT
from tests.support.capabilities import NOT_A_NODE, needs


@dataclass(frozen=True)
class FlagParameters:
    """The path of the flag file."""

    path: Path


class FlagKit(Kit[FlagParameters]):
    """A conforming kit whose resource is a file that exists while it is in service."""

    kind, summary, Parameters = "flag", "a file", FlagParameters

    async def restore(self) -> None:
        self.parameters.path.touch()

    async def remove(self) -> None:
        self.parameters.path.unlink(missing_ok=True)

    async def quick_check(self) -> Check:
        return Check.ok() if self.parameters.path.exists() else Check.failed("it isn't there")


class OnlyOnce(FlagKit):
    async def restore(self) -> None:
        self.parameters.path.touch(exist_ok=False)


class ExceptionLeakingKit(FlagKit):
    async def restore(self) -> None:
        await self.tools.run("prepare")
        await super().restore()


class FalseOkKit(FlagKit):
    async def quick_check(self) -> Check:
        try:
            await self.tools.run("ask")
        except Exception:  # noqa: BLE001 (the deliberate defect)
            return Check.ok()
        return await super().quick_check()


class BlockingKit(FlagKit):
    async def remove(self) -> None:
        time.sleep(0.06)  # noqa: ASYNC251 (the deliberate defect)
        await super().remove()


class NetworkUsingKit(FlagKit):
    async def remove(self) -> None:
        # The client uses a local address that is not a loopback address.
        with socket.create_server(("127.0.0.1", 0)) as own:
            socket.create_connection(("0.0.0.0", own.getsockname()[1]), 5).close()
        await super().remove()


CONTRACT = KitContract()
CONTRACT_TESTS: dict[type[FlagKit], Callable[[Subject, ScriptedRunner], None]] = {
    OnlyOnce: lambda subject, _run: CONTRACT.test_each_action_may_run_twice(subject),
    ExceptionLeakingKit: lambda subject, run: CONTRACT.test_whatever_command_fails_the_next_try_finishes(
        subject, run, "fails"
    ),
    FalseOkKit: CONTRACT.test_a_check_whose_command_fails_answers_and_does_not_say_ok,
    NetworkUsingKit: lambda subject, _run: CONTRACT.test_remove_needs_no_network(subject),
    BlockingKit: lambda subject, _run: CONTRACT.test_heartbeats_go_on_beside_it(subject),
}


@pytest.mark.parametrize("broken", CONTRACT_TESTS)
def test_contract_detects_each_violation(
    broken: type[FlagKit], table: ScriptedRunner, tmp_path: Path
) -> None:
    table.respond()
    keep = CONTRACT_TESTS[broken]
    with asyncio.Runner() as loop:
        keep(Subject(FlagKit, FlagParameters(tmp_path / "good"), tools(table), loop), table)
        with pytest.raises((AssertionError, OSError, CommandFailed)):
            keep(Subject(broken, FlagParameters(tmp_path / "bad"), tools(table), loop), table)


def run_plugin(folder: Path, kit: str, example: str) -> tuple[int, str]:
    """Run pytest with the kit plugin in a folder without tests. Return its exit code and output."""
    (folder / "flag.toml").write_text(f"[hierarchy.app.resource.flag]\n{example}")
    argv = (sys.executable, "-m", "pytest", "-q", "--kage-kit", kit, "--kage-example", "flag.toml")
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    done = subprocess.run(
        argv, cwd=folder, env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
@needs(NOT_A_NODE)
def test_plugin_tests_kit_from_example_config_alone(tmp_path: Path) -> None:
    example = f'kit = "flag"\npath = "{tmp_path}/flag"'
    code, said = run_plugin(tmp_path, "tests.kits.test_contract:FlagKit", example)
    assert code == pytest.ExitCode.OK, said
    code, said = run_plugin(tmp_path, "tests.kits.test_contract:OnlyOnce", example)
    assert code == pytest.ExitCode.TESTS_FAILED, said
    assert "OnlyOnce::TestContract::test_each_action_may_run_twice" in said
    code, said = run_plugin(tmp_path, "tests.kits.test_contract:Flag", example)
    assert code == pytest.ExitCode.USAGE_ERROR, said


@pytest.mark.parametrize(
    ("kit", "example", "on_a_node", "said"),
    [
        (FlagParameters, "", False, "not a subclass of"),
        (FlagKit, 'kit = "flag"\npath = "flag"', False, r"flag\.toml.*absolute"),
        (FlagKit, 'kit = "systemd"\nunit = "a.service"', False, 'no resource with kit = "flag"'),
        (FlagKit, 'kit = "flag"\npath = "/flag"', True, "on a cluster node"),
    ],
)
def test_contract_of_rejects_invalid_kit_example_or_cluster_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kit: type, example: str, on_a_node: bool, said: str
) -> None:
    monkeypatch.setattr("recovery_kits.testing.STATE", tmp_path if on_a_node else tmp_path / "none")
    (tmp_path / "flag.toml").write_text(f"[hierarchy.app.resource.flag]\n{example}")
    with pytest.raises(ValueError, match=f"(?s){said}"):
        contract_of(kit, tmp_path / "flag.toml")


def test_contract_of_rejects_host_with_unreadable_state_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recovery_kits.testing.STATE", Mock(exists=Mock(side_effect=PermissionError)))
    with pytest.raises(ValueError, match="cannot determine whether this host is a cluster node"):
        contract_of(FlagKit, None)
