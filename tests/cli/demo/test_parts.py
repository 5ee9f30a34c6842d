"""Tests the parts of `kage demo` that need no running cluster."""

import asyncio
import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from agent.cli.demo import cleanup, layout
from agent.cli.demo.client import Observations
from agent.cli.demo.command import Summary, format_summary
from agent.config.load import load
from agent.config.model import SelfFence
from agent.fencing.watchdog import WatchdogError
from agent.mock.demo.logs import read_log_tails
from agent.mock.hosts.confined_agent import confined_platform
from recovery_kits.registry import kits

OBSTACLE = Path(__file__).parents[2] / "demo/vpc_obstacle.sh"


def test_client_measures_the_gap_between_two_nodes() -> None:
    observed = Observations().after("a", 1, 10.0).after("a", 2, 15.0).after("b", 3, 17.0).after("b", 4, 30.0)
    assert (observed.node, observed.outage_s, observed.acknowledged, observed.lost) == ("b", 2.0, 4, 0)


def test_client_counts_acknowledged_writes_that_the_new_owner_lacks() -> None:
    assert Observations().after("a", 7, 1.0).after("b", 5, 2.0).lost == 3
    assert Observations().after("a", 7, 1.0).after("b", 9, 2.0).lost == 0  # One write was not acknowledged.


@pytest.mark.parametrize(("outage_s", "has_note"), [(2.2, False), (9.0, True)])
def test_summary_has_five_lines_and_a_note_on_a_slow_host(outage_s: float, has_note: bool) -> None:
    summary = Summary(killed="a", owner="b", outage_s=outage_s, acknowledged_writes=9, lost_writes=0)
    text = format_summary(summary)
    assert sum(line.startswith("  ") for line in text.splitlines()) == 5
    assert ("slow or busy" in text) == has_note


@pytest.mark.parametrize("name", ["x" * 120, "missing/directory"])
def test_unsuitable_tmpdir_is_replaced(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with suppress(FileNotFoundError):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / name))
    directory = layout.create_directory()
    mode = directory.stat().st_mode & 0o777
    directory.rmdir()
    assert mode == 0o700
    assert not directory.is_relative_to(tmp_path)
    assert not list(tmp_path.glob("*/*"))


def test_reserved_port_admits_its_server_but_no_other_demo() -> None:
    with ExitStack() as stack:
        port = layout.reserve_ports(stack, ("127.0.0.1",), 3) + 2
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize("noexec", [False, True])
def test_configuration_is_valid_and_names_an_executable_script(
    noexec: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, access = tmp_path / 'a "quoted" {näme}', os.access
    for node in layout.NODES:
        (directory / node).mkdir(parents=True)
    if noexec:
        monkeypatch.setattr(
            os, "access", lambda path, mode: directory not in path.parents and access(path, mode)
        )
    layout.write_files(directory, 20_000, 20_001)
    monkeypatch.undo()
    config = load(directory / "node-1/cluster.toml", kits())
    script = config.resources["http-server"].parameters["node-1"].restore
    assert os.access(script, os.X_OK)
    assert script.is_relative_to(directory) != noexec


def test_last_holder_removes_the_directory(tmp_path: Path) -> None:
    (directory := tmp_path / "demo").mkdir()
    first, second = cleanup.lock_directory(directory), cleanup.lock_directory(directory)
    cleanup.release_directory(directory, first)
    assert directory.exists()
    cleanup.release_directory(directory, second)
    assert not directory.exists()


def test_confined_agent_self_fences_only_through_its_power_switch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "agent.mock.hosts.confined_agent.fence_self", lambda _, setup, **files: (setup, files)
    )
    setup, files = confined_platform(tmp_path, "boot").fence_self("a test", SelfFence())
    assert setup.order == ("command",)
    assert files == {"sysrq": Path(os.devnull), "kernel_log": Path(os.devnull)}
    subprocess.run(setup.command, check=True, timeout=60)
    assert (tmp_path / "power").read_text() == "reboot\n"


def test_confined_guardian_knows_neither_sysrq_nor_the_kernel_log(tmp_path: Path) -> None:
    guardian = confined_platform(tmp_path, "boot").open_guardian(tmp_path, SelfFence(), 100)
    sysrq, kernel_log, methods, *command = guardian._settings.decode().split("\0")[3:]
    assert (sysrq, kernel_log, methods) == (os.devnull, os.devnull, "command")
    assert command[-1] == str(tmp_path / "power")


def test_confined_agent_does_not_open_the_configured_watchdog(tmp_path: Path) -> None:
    (device := tmp_path / "device").touch()
    watchdog = confined_platform(tmp_path, "boot").open_watchdog(device, (1, 2), lambda: 0)
    with pytest.raises(WatchdogError, match="the-demo-has-no-watchdog"):
        asyncio.run(watchdog.open(None))


@pytest.mark.parametrize(
    ("unshare", "expected"),
    [
        ("exit 0", ""),
        ("echo 'unshare: Operation not permitted' >&2; exit 1", "(unshare: Operation not permitted)"),
    ],
)
def test_make_demo_falls_back_only_without_namespaces(unshare: str, expected: str, tmp_path: Path) -> None:
    programs = dict.fromkeys(("nsenter", "setpriv", "mount", "ip", "nft", "perl", "hostname"), "exit 0")
    for name, script in {**programs, "unshare": unshare}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    output = subprocess.check_output(["sh", OBSTACLE], env=environment, cwd="/", text=True, timeout=60)
    assert output.strip().endswith(expected)
    assert bool(output) == bool(expected)


def test_log_tails_have_the_last_lines_of_regular_files_only(tmp_path: Path) -> None:
    logs = tmp_path / "var/log/app"
    assert read_log_tails(tmp_path) == []
    logs.mkdir(parents=True)
    (logs / "error.log").write_text("".join(f"line {number}\n" for number in range(1_000)))
    (logs / "link.log").symlink_to(logs / "error.log")
    os.mkfifo(logs / "pipe")
    assert read_log_tails(tmp_path) == [f"/var/log/app/error.log: line {n}" for n in (997, 998, 999)]
