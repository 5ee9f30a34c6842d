"""Tests of the `systemd` kit with a fake systemctl that tracks the state of one unit."""

import asyncio
import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.core.enums import Action, Health
from recovery_kits.contract import CommandFailed, KitError, Limits, WorksInPart
from recovery_kits.systemd import SystemdKit
from recovery_kits.systemd.guard import SHUTDOWN_UNIT
from recovery_kits.systemd.kit import SystemdParameters
from recovery_kits.testing import KitContract, tools
from tests.kits.fakes import ScriptedRunner, command_failure

UNIT = "web.service"
NO_BUS = command_failure("systemctl", output="Failed to connect to bus: No such file or directory")


@pytest.fixture(autouse=True)
def _installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Put a dummy systemctl on the search path, because the test host may not have one."""
    (tmp_path / "systemctl").touch(0o755)
    monkeypatch.setattr("agent.system.processes.programs.PATH", str(tmp_path))


class FakeSystemctl:
    """A fake systemctl for one unit. It records every subcommand except `show`."""

    def __init__(
        self,
        active: str,
        *,
        sub: str = "",
        load: str = "loaded",
        file: str = "disabled",
        result: str = "success",
    ) -> None:
        self.active, self.sub, self.load, self.file, self.result = active, sub, load, file, result
        self.verbs: list[str] = []
        self.dies_at_once = self.survives_stop = False

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Execute one of the systemctl subcommands that the kit uses."""
        assert argv[0] == "systemctl"
        if argv[-1] == SHUTDOWN_UNIT:
            return "LoadState=loaded\nActiveState=active\n"
        assert argv[-2:] == ("--", UNIT)
        verb = argv[1] if argv[1] != "--no-ask-password" else argv[2]
        if verb == "show":
            return (
                f"LoadState={self.load}\nActiveState={self.active}\nSubState={self.sub}\n"
                f"Result={self.result}\nUnitFileState={self.file}\n"
            )
        self.verbs.append(verb)
        if self.load != "loaded":
            raise CommandFailed(argv, 5, f"Unit {UNIT} not loaded.")
        if verb == "reset-failed":
            self.active = "inactive"
        elif verb in {"start", "restart"}:
            if self.active == "failed":
                raise CommandFailed(argv, 1, "start request repeated too quickly")
            self.active = "failed" if self.dies_at_once else "active"
        elif verb == "kill":
            self.survives_stop = False
        elif verb == "stop":
            self.active = "deactivating" if self.survives_stop else "inactive"
        return ""


def kit(run: FakeSystemctl | ScriptedRunner) -> SystemdKit:
    """Create a kit for `UNIT`."""
    return SystemdKit(SystemdParameters(unit=UNIT, guard=False), tools(run))


class TestSystemd(KitContract):
    kit = SystemdKit

    @pytest.fixture
    def parameters(self) -> SystemdParameters:
        return SystemdParameters(unit=UNIT, guard=False)

    @pytest.fixture
    def run(self) -> FakeSystemctl:
        return FakeSystemctl("failed")


@pytest.mark.parametrize("action", ["restore", "recover"])
def test_start_of_masked_unit_fails_with_only_that_reason(action: str) -> None:
    with pytest.raises(KitError) as raised:
        asyncio.run(getattr(kit(FakeSystemctl("inactive", load="masked")), action)())
    assert raised.value.reason == f"{UNIT} is masked"


def test_restore_does_not_start_running_unit() -> None:
    systemd = FakeSystemctl("inactive")
    for _ in range(2):
        asyncio.run(kit(systemd).restore())
    assert systemd.verbs == ["start"]


@pytest.mark.parametrize(
    ("active", "sub", "health"),
    [
        ("active", "running", Health.OK),
        ("active", "exited", Health.OK),
        ("reloading", "reload", Health.OK),
        ("activating", "start", Health.UNKNOWN),
        ("activating", "auto-restart", Health.FAILED),
        ("activating", "auto-restart-queued", Health.FAILED),
        ("deactivating", "stop-sigterm", Health.FAILED),
        ("inactive", "dead", Health.FAILED),
        ("failed", "failed", Health.FAILED),
    ],
)
def test_check_maps_unit_state_to_health(active: str, sub: str, health: Health) -> None:
    check = asyncio.run(kit(FakeSystemctl(active, sub=sub)).quick_check())
    assert check.health is health
    assert UNIT in check.why or health is Health.OK


def test_check_of_failed_unit_suggests_journalctl() -> None:
    check = asyncio.run(kit(FakeSystemctl("failed", sub="failed")).quick_check())
    assert check.why.endswith(f" (see `journalctl -u {UNIT}`)")


@pytest.mark.parametrize(
    ("status", "is_explained"), [("1\nExecMainCode=1", True), ("9\nExecMainCode=2", False)]
)
def test_failure_begins_with_first_error_unless_unit_was_killed(status: str, is_explained: bool) -> None:
    systemctl = FakeSystemctl("inactive", result="exit-code")
    systemctl.dies_at_once = True

    async def run(*argv: str, **options: Any) -> str:
        if "journalctl" in argv:
            lines = ["INFO starting", "FATAL: no licence", *["INFO shutting down"] * 9]
            return "\n".join(json.dumps({"MESSAGE": line}) for line in reversed(lines))
        return await systemctl(*argv, **options) + f"InvocationID=1\nExecMainStatus={status}\n"

    resource = kit(run)
    with pytest.raises(KitError) as raised:
        asyncio.run(resource.restore())
    assert (raised.value.output == "FATAL: no licence") is is_explained
    assert ("(exit status 1; see" in raised.value.reason) is is_explained
    assert ("(killed by SIGKILL; see" in raised.value.reason) is not is_explained
    assert not re.search("licence|shutting down", str(raised.value))
    assert resource.traces().killed == ("" if is_explained else UNIT)


def test_start_names_and_quotes_failed_unit_that_it_requires() -> None:
    units = {
        UNIT: "ActiveState=inactive\nRequires=system.slice sysinit.target keys.target",
        "sysinit.target": "ActiveState=active\nRequires=other.service",
        "keys.target": "ActiveState=inactive\nRequires=keys.service",
        "keys.service": "ActiveState=failed\nInvocationID=7",
    }

    async def run(*argv: str, **_options: Any) -> str:
        if "_SYSTEMD_INVOCATION_ID=7" in argv:
            return json.dumps({"MESSAGE": "the vault is sealed"})
        if "show" in argv:
            return f"LoadState=loaded\n{units[argv[-1]]}\n"
        raise CommandFailed(argv, 1, "A dependency job failed.")

    resource = kit(run)
    with pytest.raises(KitError, match=f"{UNIT} requires keys.service, which has failed") as raised:
        asyncio.run(resource.restore())
    assert raised.value.output == "the vault is sealed"
    assert resource.traces().units == (UNIT, "keys.service")


def test_restore_resets_previously_failed_unit() -> None:
    systemd = FakeSystemctl("failed", result="exit-code")
    asyncio.run(kit(systemd).restore())
    assert systemd.active == "active"


def test_restore_fails_when_unit_exits_immediately() -> None:
    systemd = FakeSystemctl("inactive", result="exit-code")
    systemd.dies_at_once = True
    with pytest.raises(KitError, match=r"res: restore: systemctl start succeeded, but web.service is failed"):
        asyncio.run(kit(systemd).restore())


def test_remove_fails_when_unit_survives_stop() -> None:
    systemd = FakeSystemctl("active")
    systemd.survives_stop = True
    with pytest.raises(KitError, match=r"stop succeeded, but .* is still deactivating"):
        asyncio.run(kit(systemd).remove())
    asyncio.run(kit(systemd).force_remove())
    assert systemd.active == "inactive"


def test_missing_unit_can_be_removed_but_not_restored() -> None:
    nothing = kit(FakeSystemctl("inactive", load="not-found"))
    asyncio.run(nothing.remove())
    asyncio.run(nothing.force_remove())
    assert asyncio.run(nothing.quick_check()).why == f"the unit {UNIT} does not exist"
    with pytest.raises(KitError, match=r"the unit .* does not exist"):
        asyncio.run(nothing.restore())


@pytest.mark.parametrize("problem", [NO_BUS, FileNotFoundError(2, "No such file", "systemctl")])
def test_unavailable_systemd_makes_check_unknown_and_actions_fail(
    table: ScriptedRunner, problem: Exception
) -> None:
    table.respond("systemctl", response=problem)
    web = kit(table)
    assert asyncio.run(web.quick_check()).health is Health.UNKNOWN
    for action in (web.restore, web.remove, web.force_remove, web.recover):
        with pytest.raises(KitError, match="cannot query systemd"):
            asyncio.run(action())


@pytest.mark.parametrize("answer", ["", "LoadState=\nActiveState=\n", "nonsense"])
def test_check_is_unknown_when_output_has_no_states(table: ScriptedRunner, answer: str) -> None:
    table.respond("systemctl", "show", response=answer)
    assert asyncio.run(kit(table).quick_check()).health is Health.UNKNOWN


@pytest.mark.parametrize(
    ("systemd", "remedy"),
    [
        (FakeSystemctl("inactive", load="not-found"), "install the package that provides the unit"),
        (FakeSystemctl("inactive", load="masked"), f"systemctl unmask {UNIT}"),
        (FakeSystemctl("inactive", load="bad-setting"), f"systemctl status {UNIT}"),
        (FakeSystemctl("active", file="enabled"), f"systemctl disable {UNIT}"),
    ],
)
def test_validate_suggests_remedy_for_each_problem(systemd: FakeSystemctl, remedy: str) -> None:
    (finding,) = asyncio.run(kit(systemd).validate())
    assert remedy in finding.remedy
    assert systemd.verbs == []


def test_validate_reports_enabled_socket_that_triggers_unit() -> None:
    files = {
        UNIT: "disabled\nTriggeredBy=web.socket web.timer",
        "web.socket": "enabled",
        "web.timer": "static",
    }

    async def show(*argv: str, **_: object) -> str:
        return f"LoadState=loaded\nActiveState=inactive\nUnitFileState={files[argv[-1]]}\n"

    (finding,) = asyncio.run(SystemdKit(SystemdParameters(unit=UNIT, guard=False), tools(show)).validate())
    assert finding.remedy == "systemctl disable --now web.socket"


def test_validate_accepts_loaded_static_unit() -> None:
    assert asyncio.run(kit(FakeSystemctl("inactive", file="static")).validate()) == []


def test_relies_on_lists_unit_files_program_and_user() -> None:
    run = ScriptedRunner()
    run.respond(
        "systemctl",
        response="FragmentPath=/etc/systemd/system/web.service\n"
        "DropInPaths=/etc/systemd/system/web.service.d/a.conf /etc/systemd/system/web.service.d/b.conf\n"
        "ExecStart={ path=/usr/sbin/nginx ; argv[]=/usr/sbin/nginx -g daemon off; ; ignore_errors=no }\n"
        "User=www-data\nGroup=33\n",
    )
    relied_on = asyncio.run(SystemdKit(SystemdParameters(unit=UNIT, guard=False), tools(run)).relies_on())
    assert [(each.kind, each.name) for each in relied_on] == [
        ("file", "/etc/systemd/system/web.service"),
        ("file", "/etc/systemd/system/web.service.d/a.conf"),
        ("file", "/etc/systemd/system/web.service.d/b.conf"),
        ("program", "/usr/sbin/nginx"),
        ("user", "www-data"),
    ]


def test_running_service_without_unit_file_is_degraded() -> None:
    with pytest.raises(WorksInPart, match="its unit file is missing"):
        asyncio.run(kit(FakeSystemctl("active", sub="running", load="not-found")).quick_check())


def test_hung_systemd_fails_the_check_only_after_the_application_has_exited() -> None:
    async def systemctl(*_: str, **__: object) -> str:
        if not responses:
            await asyncio.Event().wait()
        return responses.pop()

    def check() -> Health:
        return asyncio.run(asyncio.wait_for(web.quick_check(), 10)).health

    web = SystemdKit(
        SystemdParameters(unit=UNIT, guard=False), replace(tools(systemctl), limits=Limits(check_ms=20))
    )
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as application:
        responses = [f"LoadState=loaded\nActiveState=active\nMainPID={application.pid}\n"]
        assert (check(), check()) == (Health.OK, Health.UNKNOWN)
        application.kill()
        os.waitid(os.P_PID, application.pid, os.WEXITED | os.WNOWAIT)
        assert check() is Health.FAILED


@pytest.mark.parametrize(
    ("action", "properties", "counts", "has_requested_time"),
    [
        (Action.RESTORE, "ActiveState=activating SubState=start TimeoutStartUSec=1min", True, True),
        (Action.RESTORE, "ActiveState=activating SubState=start TimeoutStartUSec=1h", True, False),
        (Action.RESTORE, "ActiveState=activating SubState=start TimeoutStartUSec=infinity", True, False),
        (Action.RESTORE, "ActiveState=active SubState=running TimeoutStartUSec=1min", True, False),
        (Action.RESTORE, "ActiveState=active NRestarts=2", False, False),
        (Action.RECOVER, "ActiveState=deactivating", False, False),
        (Action.REMOVE, "ActiveState=deactivating", True, False),
    ],
)
def test_workload_excludes_failed_runs(monkeypatch, action, properties, counts, has_requested_time) -> None:
    async def show(*_argv):
        changed = f"StateChangeTimestampMonotonic={int((time.monotonic() - 100) * 1e6)}"
        return "\n".join(["LoadState=loaded", changed, *properties.split()])

    monkeypatch.setattr("recovery_kits.systemd.unit.UnitStatus.pids", lambda _unit: [7])
    workload = asyncio.run(kit(show).find_workload(action))
    assert (bool(workload.pids), workload.has_requested_time) == (counts, has_requested_time)
