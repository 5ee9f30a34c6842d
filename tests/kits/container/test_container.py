"""Tests of the `container` kit with a fake engine. test_podman.py uses a real engine."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.container import ContainerKit
from recovery_kits.container.kit import ContainerParameters
from recovery_kits.contract import CommandFailed, KitError
from recovery_kits.testing import KitContract, tools
from tests.kits.fakes import ScriptedRunner, command_failure

SHOP = ContainerParameters(name="shop", image="localhost/shop:7.1", check=("works",))


class FakeEngine:
    """A fake container engine, used as the kit's `run` tool.

    If `ends` is set, a new container exits immediately with that code. `works` is the exit code of `exec`.
    """

    def __init__(self) -> None:
        self.states = dict[str, dict[str, object]]()
        self.ran = list[tuple[str, ...]]()
        self.ends: int | None = None
        self.works = 0

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Execute one of the engine subcommands that the kit uses."""
        verb, name = argv[1], argv[-1]
        if verb == "ps":
            return "\n".join(f"id-{each}" for each in self.states if argv[-1] == f"name=^{each}$")
        if verb == "run":
            self.ran.append(argv)
            (name,) = (word.partition("=")[2] for word in argv if word.startswith("--name="))
            self._require(name not in self.states, argv)
            self.change(name, Status="running", Running=True, Pid=os.getpid())
            if self.ends is not None:
                self.change(name, Status="exited", Running=False, ExitCode=self.ends)
            return f"id-{name}"
        if verb == "exec":
            name = argv[2]
        self._require(name in self.states, argv)
        match verb:
            case "container":
                return json.dumps(self.states[name])
            case "exec" if self.works:
                raise CommandFailed(argv, self.works, "no")
            case "stop" | "kill":
                self.change(name, Status="exited", Running=False, Paused=False)
            case "rm":
                del self.states[name]
            case "logs" if log is not None:
                log("no such table")
        return ""

    def change(self, name: str, **state: object) -> None:
        """Update the state that `inspect` reports for a container."""
        self.states[name] = {**self.states.get(name, {}), **state}

    @staticmethod
    def _require(fits: bool, argv: tuple[str, ...]) -> None:
        if not fits:
            raise CommandFailed(argv, 125, "Error: no such container, or there is one")


class TestContainer(KitContract):
    kit = ContainerKit

    @pytest.fixture
    def parameters(self) -> ContainerParameters:
        return SHOP

    @pytest.fixture
    def run(self) -> FakeEngine:
        return FakeEngine()


def kit(run: FakeEngine | ScriptedRunner, **changes: object) -> ContainerKit:
    return ContainerKit(replace(SHOP, **changes), tools(run))  # type: ignore[arg-type]


def test_restore_runs_container_once_without_pull_or_restart_policy() -> None:
    engine = FakeEngine()
    shop = kit(engine, options=("--network=host",), command=("serve", "--all"))
    for _ in range(2):
        asyncio.run(shop.restore())
    own = ("--detach", "--restart=no", "--pull=never", "--name=shop", "--replace")
    assert engine.ran == [("podman", "run", "--network=host", *own, SHOP.image, "serve", "--all")]


@pytest.mark.parametrize(
    ("state", "why"),
    [
        ({"Paused": True}, "the container is paused"),
        (
            {"Running": False, "ExitCode": 137, "OOMKilled": True},
            "the container exited with code 137, out of memory",
        ),
        ({"Pid": 2**22 + 1}, "the engine reports the container as running, but its process no longer exists"),
        ({"Health": {"Status": "unhealthy"}}, "the image's health check is failing"),
    ],
)
def test_unhealthy_container_fails_check_and_is_recreated(state: dict[str, object], why: str) -> None:
    engine = FakeEngine()
    shop = kit(engine)
    asyncio.run(shop.restore())
    engine.change("shop", **state)
    assert asyncio.run(shop.quick_check()).why == f"shop: {why}"
    asyncio.run(shop.restore())
    assert asyncio.run(shop.quick_check()).health is Health.OK
    assert len(engine.ran) == 2


def test_processes_reports_main_pid_only_while_running() -> None:
    shop = kit(FakeEngine())
    assert shop.processes() == ()
    asyncio.run(shop.restore())
    assert shop.processes() == (os.getpid(),)
    asyncio.run(shop.remove())
    assert shop.processes() == ()


def test_restore_reports_exit_code_and_log_of_immediate_exit() -> None:
    engine = FakeEngine()
    engine.ends = 3
    with pytest.raises(KitError, match="res: restore: the container exited with code 3; no such table"):
        asyncio.run(kit(engine).restore())


@pytest.mark.parametrize(("code", "health"), [(1, Health.FAILED), (125, Health.UNKNOWN)])
def test_check_distinguishes_command_failure_from_engine_error(code: int, health: Health) -> None:
    engine = FakeEngine()
    asyncio.run(kit(engine).restore())
    engine.works = code
    assert asyncio.run(kit(engine).quick_check()).health is health


def test_check_is_unknown_when_docker_stops_during_exec(table: ScriptedRunner) -> None:
    table.respond(
        "docker", response=command_failure("docker", code=1, output="Cannot connect to the Docker daemon")
    )
    engine = FakeEngine()
    engine.change("shop", Running=True, Pid=os.getpid())
    answers = iter([engine])

    async def run(*argv: str, **_how: object) -> str:
        return await next(answers, table)(*argv)

    check = asyncio.run(ContainerKit(replace(SHOP, engine="docker"), tools(run)).quick_check())
    assert table.calls[0] == ("docker", "exec", "shop", "works")
    assert check.health is Health.UNKNOWN


@pytest.mark.parametrize(
    "problem", [command_failure("docker", code=1), FileNotFoundError(2, "No such file", "docker")]
)
def test_unavailable_engine_makes_check_unknown_and_actions_fail(
    table: ScriptedRunner, problem: Exception
) -> None:
    table.respond("docker", response=problem)
    shop = kit(table, engine="docker")
    assert asyncio.run(shop.quick_check()).health is Health.UNKNOWN
    for action in (shop.restore, shop.remove, shop.force_remove):
        with pytest.raises(KitError, match="docker is not responding"):
            asyncio.run(action())


def test_validate_suggests_remedy_for_each_problem(
    table: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    def remedies() -> list[str]:
        return [each.remedy for each in asyncio.run(kit(table, engine="docker").validate())]

    monkeypatch.setattr("shutil.which", lambda _name, path: None)
    assert remedies() == [
        "install the container engine (Debian package: podman or docker.io), or correct `engine`"
    ]
    monkeypatch.setattr("shutil.which", lambda name, path: name)
    table.respond("docker", response=command_failure("docker"))
    assert remedies() == ["systemctl enable --now docker"]
    table.respond("docker", "ps")
    assert remedies() == ["docker pull localhost/shop:7.1"]
    table.respond("docker", "image")
    assert remedies() == []


def test_image_is_part_of_identity_and_floating_tag_is_noted() -> None:
    newer = replace(SHOP, image="localhost/shop")
    (name, made), (same, others) = map(ContainerKit.touches, (SHOP, newer))
    assert name == same
    assert made != others
    assert [bool(ContainerKit.notes(each)) for each in (SHOP, newer)] == [False, True]


@pytest.mark.parametrize("option", ["--restart=always", "--name", "-d"])
def test_options_reserved_by_kit_are_rejected(option: str) -> None:
    with pytest.raises(BadParameter, match=f"remove {option.partition('=')[0]}: "):
        replace(SHOP, options=(option, "x"))
