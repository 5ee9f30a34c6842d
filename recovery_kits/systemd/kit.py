"""The `systemd` recovery kit: starts, stops and monitors one systemd unit through systemctl.

Invariants:
- If systemd cannot be queried, the check result is UNKNOWN. It is FAILED only if systemd hangs and the
  application's processes have exited.
- `remove` returns only when systemd reports that the unit is stopped, and so is every service that it wraps.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

import psutil
from msgspec import Meta

from agent.core.model import Thing
from agent.system.programs import find_program
from agent.system.text import shell_word
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Health,
    Kit,
    KitError,
    Same,
    Tools,
    WorksInPart,
)
from recovery_kits.linux.runtime_record import RuntimeRecord
from recovery_kits.linux.shutdown import shutdown_deadline, wait_for_leftovers
from recovery_kits.systemd.health import (
    DAEMON_AGE_S,
    Degraded,
    RestartHistory,
    check_members,
    check_state,
    check_stopped_wrapper,
    check_without_process,
)
from recovery_kits.systemd.unit import QUERY_ERRORS, UnitStatus, describe_output, query_unit

_ENABLED = frozenset({"enabled", "enabled-runtime"})
_REQUIREMENT_PROPERTIES = "FragmentPath,DropInPaths,ExecStart,User,Group"
# The share of `timeouts.quick_check` that the queries may take. A check that times out counts as a failure.
_QUERY_TIMEOUT_SHARE = 0.75


@dataclass(frozen=True, kw_only=True)
class SystemdParameters:
    """The `systemd` kit's parameters."""

    unit: Annotated[
        str,
        Meta(
            description="The name of the unit, including its suffix. The unit must not be enabled, because "
            "Kagemusha decides where it starts.",
            pattern=r"^[A-Za-z0-9:_.\\@-]+\.(service|socket|target|timer|mount|path|slice|scope|swap)$",
            examples=["postgresql@15-main.service"],
            extra={"safe": True},
        ),
    ]


class SystemdKit(Kit[SystemdParameters]):
    """Manages one systemd unit, such as postgresql@15-main.service, as a resource."""

    kind = "systemd"
    brings, looks_at = ("disks",), ("files",)
    summary = "a systemd unit"
    Parameters = SystemdParameters
    by_limits = True

    def __init__(self, parameters: SystemdParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._pids = list[int]()  # The main processes of the unit and its members at the last check.
        self._restarts = dict[str, RestartHistory]()  # The history of the unit and of each member, by name.
        # The ID of the latest invocation in which a unit with RemainAfterExit had a daemon.
        self._daemon_seen = RuntimeRecord(self.kind, tools)

    @classmethod
    def touches(cls, parameters: SystemdParameters) -> tuple[Thing, ...]:
        """Return the systemd unit as the object that this resource manages on each node."""
        return (Thing(f"unit {parameters.unit}", local=True),)

    async def restore(self) -> None:
        """Start the unit unless it is active, and verify that it has not failed immediately."""
        await self._start("restore", "start")

    async def recover(self) -> None:
        """Restart the systemd unit, and verify that it has not failed immediately after restarting."""
        await self._start("recover", "restart")

    async def remove(self) -> None:
        """Stop the systemd unit, verify that it is stopped, and warn if systemd had to kill it."""
        deadline, before = shutdown_deadline(self.tools), await self._with_parts("remove")
        running = [unit for unit in before if not unit.stopped]
        if before[0].load != "loaded" and not running:
            return
        for unit in await self._stop("remove", running):
            if unit.result == "timeout":
                self.tools.report_forced_stop(
                    f"{unit.name} did not stop within its TimeoutStopSec, so systemd terminated it"
                )
        # With KillMode=process, as for an init script, systemd does not wait for the daemon to exit.
        await wait_for_leftovers(
            lambda: [pid for unit in running for pid in unit.pids()], deadline, self.tools
        )

    async def force_remove(self) -> None:
        """Send SIGKILL to every process of the unit, then stop the unit and verify that it is stopped."""
        running = [unit for unit in await self._with_parts("force-remove") if not unit.stopped]
        if not running:
            return
        names = [unit.name for unit in running]
        self.tools.report_forced_stop(
            f"the stop of {', '.join(names)} failed or exceeded timeouts.remove, so SIGKILL is sent"
        )
        try:
            await self._systemctl("force-remove", names, "kill", "--signal=SIGKILL")
        except KitError as error:  # The unit may have just exited. The final state is verified below.
            self.tools.log(str(error))
        await self._stop("force-remove", running)

    async def quick_check(self) -> Check:
        """Check the unit's state, processes and restarts. Raise `WorksInPart` if it may not be working."""
        try:
            async with asyncio.timeout(self.tools.limits.check_ms * _QUERY_TIMEOUT_SHARE / 1_000):
                return await self._check("quick-check")
        except TimeoutError:
            if self._pids and all(map(_has_exited, self._pids)):
                return Check.failed(f"{self.parameters.unit} has exited, and systemd does not respond")
            return Check.unknown("cannot query systemd: systemctl did not finish in time")
        except QUERY_ERRORS as error:
            return Check.unknown(f"cannot query systemd: {error}")

    def processes(self) -> Collection[int]:
        """Return the PIDs of the application's main processes at the last check."""
        return tuple(self._pids)

    async def validate(self) -> list[Finding]:
        """Check that the unit can be loaded, and that neither it nor a unit that triggers it is enabled.

        Also add a note for a unit whose state says little about the application.
        """
        name = self.parameters.unit
        if find_program("systemctl") is None:
            return [
                Finding("systemctl is not installed", "use the generic kit on nodes that do not run systemd")
            ]
        unit = await self._status_or_raise("validate")
        if unit.load == "not-found":
            return [
                Finding(
                    f"the unit {name} does not exist",
                    "install the package that provides the unit, or correct `unit`",
                )
            ]
        if unit.load == "masked":
            return [Finding(f"{name} is masked", f"systemctl unmask {shell_word(name)}")]
        if unit.load != "loaded":
            return [
                Finding(f"systemd cannot load {name}: {unit.load}", f"systemctl status {shell_word(name)}")
            ]
        notes = _monitoring_notes(unit)
        if unit.file in _ENABLED:
            return [
                Finding(f"{name} starts automatically at boot", f"systemctl disable {shell_word(name)}"),
                *notes,
            ]
        return notes + [
            Finding(
                f"{trigger} is enabled and can start {name} on any node",
                f"systemctl disable --now {shell_word(trigger)}",
            )
            for trigger in unit.triggers
            if (await self._status_or_raise("validate", trigger)).file in _ENABLED
        ]

    async def relies_on(self) -> list[Same]:
        """Return the unit's files, executable, user and group, which must match on every node."""
        output = await self.tools.run(
            "systemctl", "show", f"--property={_REQUIREMENT_PROPERTIES}", "--", self.parameters.unit
        )
        properties = dict(line.partition("=")[::2] for line in output.splitlines())
        files = [properties.get("FragmentPath", ""), *properties.get("DropInPaths", "").split()]
        program = re.search(r"path=([^ ;]+)", properties.get("ExecStart", ""))
        requirements = [Same("file", file) for file in files if file]
        requirements += [Same("program", program[1])] if program else []
        accounts = [Same("user", properties.get("User", "")), Same("group", properties.get("Group", ""))]
        return requirements + [account for account in accounts if account.name and not account.name.isdigit()]

    async def _check(self, action: str) -> Check:
        """Return the resource's health, or raise `WorksInPart`. The `QUERY_ERRORS` propagate."""
        unit = await query_unit(self.tools.run, self.parameters.unit)
        members = [await query_unit(self.tools.run, name) for name in unit.members]
        self._pids = [service.main_pid for service in (unit, *members) if service.main_pid]
        verdict = self._evaluate(unit)
        if unit.is_wrapper and (unit.stopped or not verdict.why):
            judge = check_stopped_wrapper if unit.stopped else check_members
            verdict = judge(unit, [(member, self._evaluate(member)) for member in members])
        if isinstance(verdict, Degraded):
            raise WorksInPart(self.tools.tag, action, verdict.why)
        if verdict.health is Health.FAILED and unit.active != "inactive":
            source = members[0] if members and not unit.stopped else unit
            return Check.failed(verdict.why + await describe_output(self.tools.run, source))
        return verdict

    def _evaluate(self, unit: UnitStatus) -> Check | Degraded:
        """Return the verdict on the unit or on one of its members, and record what was observed."""
        restarts = self._restarts.setdefault(unit.name, RestartHistory()).observe(unit, time.monotonic())
        if (state := check_state(unit)).why:
            return state
        if unit.load == "not-found" and not restarts.why:
            return Degraded(f"{unit.name} is running, but cannot be restarted: its unit file is missing")
        if restarts.why or not unit.remains or unit.is_wrapper or unit.active != "active":
            return restarts
        is_own, pids = unit.name == self.parameters.unit, unit.pids()
        if not pids and unit.sub != "running":
            return check_without_process(unit, self._daemon_seen.read() if is_own else "")
        self._pids += pids
        if is_own and unit.active_for_s >= DAEMON_AGE_S:
            self._daemon_seen.write(unit.invocation)
        return restarts

    async def _start(self, action: str, verb: str) -> None:
        unit = await self._status_or_raise(action)
        if verb == "start" and unit.active == "active":
            if (await self._check_or_raise(action)).health is not Health.FAILED:
                return
            verb = "restart"  # systemd would ignore a start, although the application is dead.
        if unit.load == "not-found":
            raise self.error(action, f"the unit {unit.name} does not exist", missing=True)
        # Without a reset, systemd's start rate limit may block the start.
        units = [unit, *[await self._status_or_raise(action, name) for name in unit.members]]
        if failed := [service.name for service in units if service.active == "failed"]:
            await self._systemctl(action, failed, "reset-failed")
        self._restarts.clear()
        try:
            await self._systemctl(action, [unit.name], verb)
        except KitError as error:
            output = await describe_output(self.tools.run, await self._status_or_raise(action))
            raise self.error(action, error.reason.removesuffix(".") + output) from error
        if (check := await self._check_or_raise(action)).health is Health.FAILED:
            raise self.error(action, f"systemctl {verb} succeeded, but {check.why}")

    async def _stop(self, action: str, running: list[UnitStatus]) -> list[UnitStatus]:
        """Stop the unit, verify that the `running` units have stopped, and return their new states."""
        # Name the wrapped services too, because systemctl waits only for the units that it is given.
        names = dict.fromkeys([self.parameters.unit, *(unit.name for unit in running)])
        await self._systemctl(action, names, "stop")
        after = [await self._status_or_raise(action, unit.name) for unit in running]
        for unit in after:
            if not unit.stopped:
                raise self.error(action, f"systemctl stop succeeded, but {unit.name} is still {unit}")
        self._pids = []
        self._daemon_seen.write("")
        return after

    async def _systemctl(self, action: str, names: Collection[str], verb: str, *options: str) -> None:
        try:
            await self.tools.run(
                "systemctl", "--no-ask-password", verb, *options, "--", *names, log=self.tools.log
            )
        except (CommandFailed, OSError) as error:
            raise self.error(action, f"systemctl {verb}: {error}") from error

    async def _check_or_raise(self, action: str) -> Check:
        try:
            return await self._check(action)
        except QUERY_ERRORS as error:
            raise self.error(action, f"cannot query systemd: {error}") from error

    async def _with_parts(self, action: str) -> list[UnitStatus]:
        """Return the state of the resource's unit, followed by those of the services that it wraps."""
        unit = await self._status_or_raise(action)
        return [unit, *[await self._status_or_raise(action, name) for name in unit.parts]]

    async def _status_or_raise(self, action: str, other: str | None = None) -> UnitStatus:
        try:
            return await query_unit(self.tools.run, other or self.parameters.unit)
        except QUERY_ERRORS as error:
            raise self.error(action, f"cannot query systemd: {error}") from error


def _has_exited(pid: int) -> bool:
    """Return whether a process is gone or is a zombie, which a hung systemd does not reap."""
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def _monitoring_notes(unit: UnitStatus) -> list[Finding]:
    """Return a note if the unit is a wrapper or an init script, which is active even without a daemon."""
    if unit.is_wrapper and unit.name.endswith(".service"):
        instance = unit.name.replace(".service", "@INSTANCE.service")
        names = unit.members or unit.parts
        remedy = (
            "set " + " or ".join(f'unit = "{name}"' for name in names)
            if names
            else f"set `unit` to the service that runs the application, such as {instance}"
        )
        return [Finding(f"{unit.name} is only a wrapper and runs no process itself", remedy, note=True)]
    if unit.type == "forking" and unit.remains:
        origin = f" from the init script {unit.source}" if unit.source else ""
        problem = f"systemd does not track the daemon of {unit.name}{origin}"
        remedy = f"set RemainAfterExit=no and PIDFile= with `systemctl edit {shell_word(unit.name)}`"
        return [Finding(problem, f"if the unit starts a daemon, {remedy}", note=True)]
    return []
