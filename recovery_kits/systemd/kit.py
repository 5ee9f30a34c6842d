"""The `systemd` recovery kit: starts, stops and monitors one systemd unit through systemctl.

Invariants:
- If systemd cannot be queried, the check result is UNKNOWN and never FAILED.
- `remove` returns only when systemd reports that the unit is stopped.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.core.enums import Health
from agent.core.model import Thing
from agent.system.programs import find_program
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, KitError, Same

_JOURNAL_HINT = "; for details, run `journalctl -u {}`"
_STATE_PROPERTIES = ("LoadState", "ActiveState", "SubState", "Result", "UnitFileState", "TriggeredBy")
_RESTARTING = frozenset({"auto-restart", "auto-restart-queued"})  # systemd 254 added the second state.
_ENABLED = frozenset({"enabled", "enabled-runtime"})
_REQUIREMENT_PROPERTIES = "FragmentPath,DropInPaths,ExecStart,User,Group"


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
        ),
    ]


@dataclass(frozen=True)
class UnitStatus:
    """The state of a systemd unit, as reported by `systemctl show`."""

    load: str
    active: str
    sub: str
    result: str
    file: str  # The UnitFileState, such as "enabled", "disabled" or "static".
    triggers: str  # The socket, timer and path units that can start this unit, separated by spaces.

    @property
    def stopped(self) -> bool:
        """Return whether the unit is inactive or failed. systemd reports an unknown unit as inactive."""
        return self.active in {"inactive", "failed"}

    def __str__(self) -> str:
        """Format the unit's state for messages, for example `failed (failed, exit-code)`."""
        return f"{self.active} ({self.sub}{'' if self.result in {'', 'success'} else f', {self.result}'})"


class SystemdKit(Kit[SystemdParameters]):
    """Manages one systemd unit, such as postgresql@15-main.service, as a resource."""

    kind = "systemd"
    brings, looks_at = ("disks",), ("files",)
    summary = "a systemd unit"
    Parameters = SystemdParameters
    _main_pid = 0  # The PID of the unit's main process at the last query, or 0.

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
        """Stop the systemd unit, and verify that it is stopped."""
        unit = await self._status_or_raise("remove")
        if unit.load != "loaded" and unit.stopped:
            return
        await self._systemctl("remove", "stop")
        await self._require_stopped("remove")

    async def force_remove(self) -> None:
        """Send SIGKILL to every process of the unit, then stop the unit and verify that it is stopped."""
        if (await self._status_or_raise("force-remove")).stopped:
            return
        try:
            await self._systemctl("force-remove", "kill", "--signal=SIGKILL")
        except KitError as error:  # The unit may have just exited. The final state is verified below.
            self.tools.log(str(error))
        await self._systemctl("force-remove", "stop")
        await self._require_stopped("force-remove")

    async def quick_check(self) -> Check:
        """Derive the resource's health from the unit's state, or report UNKNOWN if the query fails."""
        try:
            unit = await self._show()
        except (CommandFailed, OSError, ValueError) as error:
            return Check.unknown(f"cannot query systemd: {error}")
        return _evaluate(self.parameters.unit, unit)

    def processes(self) -> Collection[int]:
        """Return the PID of the unit's main process, if it had one at the last query."""
        return (self._main_pid,) if self._main_pid else ()

    async def validate(self) -> list[Finding]:
        """Check that the unit can be loaded, and that neither it nor a unit that triggers it is enabled."""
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
            return [Finding(f"{name} is masked", f"systemctl unmask {name}")]
        if unit.load != "loaded":
            return [Finding(f"systemd cannot load {name}: {unit.load}", f"systemctl status {name}")]
        if unit.file in _ENABLED:
            return [Finding(f"{name} starts automatically at boot", f"systemctl disable {name}")]
        return [
            Finding(
                f"{trigger} is enabled and can start {name} on any node", f"systemctl disable --now {trigger}"
            )
            for trigger in unit.triggers.split()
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

    async def _start(self, action: str, verb: str) -> None:
        unit = await self._status_or_raise(action)
        if verb == "start" and unit.active == "active":
            return
        if unit.load == "not-found":
            raise self.error(action, f"the unit {self.parameters.unit} does not exist", missing=True)
        if unit.active == "failed":  # Without a reset, systemd's start rate limit may block the start.
            await self._systemctl(action, "reset-failed")
        await self._systemctl(action, verb)
        check = _evaluate(self.parameters.unit, await self._status_or_raise(action))
        if check.health is Health.FAILED:
            raise self.error(action, f"systemctl {verb} succeeded, but {check.why}")

    async def _require_stopped(self, action: str) -> None:
        unit = await self._status_or_raise(action)
        if not unit.stopped:
            raise self.error(action, f"systemctl stop succeeded, but {self.parameters.unit} is still {unit}")

    async def _systemctl(self, action: str, verb: str, *options: str) -> None:
        try:
            await self.tools.run(
                "systemctl",
                "--no-ask-password",
                verb,
                *options,
                "--",
                self.parameters.unit,
                log=self.tools.log,
            )
        except (CommandFailed, OSError) as error:
            raise self.error(action, f"systemctl {verb}: {error}") from error

    async def _status_or_raise(self, action: str, other: str | None = None) -> UnitStatus:
        try:
            return await self._show(other)
        except (CommandFailed, OSError, ValueError) as error:
            raise self.error(action, f"cannot query systemd: {error}") from error

    async def _show(self, other: str | None = None) -> UnitStatus:
        """Query the state of this resource's unit, or of the unit named `other`.

        Raise CommandFailed or OSError if systemctl fails, and ValueError if its output has no state.
        """
        name = other or self.parameters.unit
        output = await self.tools.run(
            "systemctl", "show", f"--property={','.join(_STATE_PROPERTIES)},MainPID", "--", name
        )
        properties = dict(line.partition("=")[::2] for line in output.splitlines())
        if not properties.get("LoadState") or not properties.get("ActiveState"):
            raise ValueError(f"the output of systemctl show contains no unit state: {output.strip()!r}")
        if other is None:
            self._main_pid = int(properties.get("MainPID") or 0)
        return UnitStatus(*(properties.get(key, "") for key in _STATE_PROPERTIES))


def _evaluate(name: str, unit: UnitStatus) -> Check:
    if unit.load == "not-found":
        return Check.failed(f"the unit {name} does not exist")
    if unit.active in {"active", "reloading", "refreshing"}:  # A unit keeps serving while it reloads.
        return Check.ok()
    if unit.sub in _RESTARTING:  # A crash loop must not be mistaken for an endless start.
        return Check.failed(f"{name} exited, and systemd is about to restart it{_JOURNAL_HINT.format(name)}")
    if unit.active == "activating":
        return Check.unknown(f"{name} is {unit}")
    return Check.failed(f"{name} is {unit}{_JOURNAL_HINT.format(name) if unit.active == 'failed' else ''}")
