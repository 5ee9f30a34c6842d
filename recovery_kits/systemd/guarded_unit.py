"""Shares the control of a guarded unit between a kit and the host's administrator and package manager.

Invariants:
- The ownership marker is created only for a start, or for a running unit whose hierarchy this node owns. It
  is deleted before the unit is stopped.
- A running unit gets its first guard together with the marker, so it can restart while it awaits adoption.
- An interruption that systemd was asked for is not a failure, for at most `timeouts.max_restore`. It is never
  reported as healthy, and a crash never counts as one.
- A unit that was started without its mounts is restarted instead of being adopted.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from agent.core.text.phrases import message
from agent.system.blocking import shielded
from agent.system.ticks import sleep_until_tick
from recovery_kits.contract import Check, Health, Tools
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.linux.runtime_record import RuntimeRecord
from recovery_kits.systemd import guard
from recovery_kits.systemd.packages import package_manager_start, replaced_program
from recovery_kits.systemd.unit import QUERY_ERRORS, UnitStatus, query_unit

STOP_GRACE_S = 10.0  # How long a stopped unit is left alone, because a script may be about to start it.
# A reload explains timeouts that begin within the first period after it, while the old workers finish.
# It does so for the second period after the last passing check, however often the unit is reloaded.
RELOAD_ONSET_S = 10.0
RELOAD_GRACE_S = 60.0
POLL_INTERVAL_S = 1.0
# The interval at which the guard and the unit's programs are inspected, and that while a restart is due.
INSPECTION_INTERVAL_S, RESTART_DUE_INTERVAL_S = 60.0, 10.0
# The shares of `timeouts.quick_check` for waiting until an interruption ends, and for one query of systemd.
WAIT_SHARE, QUERY_SHARE = 0.6, 0.2

_package_queries = dict[asyncio.AbstractEventLoop, asyncio.Future[float | None]]()  # The unfinished ones.


async def _query_package_manager() -> float | None:
    """Call `package_manager_start` in a thread. All units poll at the same tick, and share that call."""
    loop = asyncio.get_running_loop()
    if (query := _package_queries.get(loop)) is None:
        query = _package_queries[loop] = loop.run_in_executor(None, package_manager_start)
        query.add_done_callback(lambda _: _package_queries.pop(loop))
    return await shielded(query)


class GuardedUnit:
    """One resource's guarded unit on this node. Unless stated otherwise, methods raise the `QUERY_ERRORS`."""

    def __init__(self, name: str, tools: Tools) -> None:
        self.name, self._tools = name, tools
        self.prolonged_until_s = -math.inf  # See `RunsUnit.prolong_restart`.
        self._stands_by = False
        self._started_s = -math.inf  # When the kit last finished starting the unit.
        self._interrupted_s: float | None = None  # When the checks first found the current interruption.
        self._upgrade_seen_s = -math.inf  # When a package manager was last seen running.
        self._unmounted_run = RuntimeRecord("unmounted-run", tools)  # An invocation that lacked its mounts.

    @property
    def is_released(self) -> bool:
        """Return whether a stop of the resource must leave the unit running, to return it to systemd.

        That is safe only if no other node can start the hierarchy, and no storage is unmounted next.
        """
        is_alone = set(self._tools.site.nodes) == {self._tools.node}
        return is_alone and not self._tools.mounts and guard.is_released(self.name)

    async def prepare_start(self) -> bool:
        """Allow the unit to start, and return whether it is already running on the wrong data."""
        if missing := self.missing_mount():
            raise OSError(f"nothing is mounted on {missing}")
        # After a restart of the agent, a package script may still be working on the data.
        while guard.may_start(self.name) and await self._is_stopped_for_upgrade():
            self._tools.progress("waiting for the package manager")
            await asyncio.sleep(POLL_INTERVAL_S)
        self._stands_by, self._interrupted_s = False, None
        guard.allow_start(self.name)
        guard.set_released(self.name, released=False)
        try:
            await guard.install_guard(self._tools.run, self.name, self._tools.mounts)
        except QUERY_ERRORS as error:  # A full system disk must not prevent a takeover. `attend` reports it.
            self._tools.log(f"cannot install the start guard of {self.name}: {error}")
        return await self._runs_unmounted()

    def note_start(self) -> None:
        """Record that the unit's current run was started by the kit."""
        self._started_s = time.monotonic()

    def prepare_stop(self) -> bool:
        """Forbid further starts, and return whether the caller must stop the unit."""
        self._stands_by = True
        self._tools.conditions.clear("restart-due", self.name)
        if self.is_released:
            return False
        guard.forbid_start(self.name)
        return True

    async def check(self, check_application: Callable[[], Awaitable[Check]]) -> Check:
        """Run a kit's check, and repeat it after a short interruption. A long one is UNKNOWN."""
        if self._stands_by:  # A check that passes makes the unit a stray.
            return Check.failed(f"{self.name} is released") if self.is_released else await check_application()
        try:
            if await self._runs_unmounted():
                return Check.failed(f"{self.name} was started before its data was mounted")
        except QUERY_ERRORS as error:
            return Check.unknown(f"cannot query systemd: {error}")
        deadline_s = time.monotonic() + self._tools.limits.check_ms * WAIT_SHARE / 1_000
        while True:
            started_s, result = time.monotonic(), await check_application()
            if result.health is Health.OK:
                self._interrupted_s = None
                return result
            if not (reason := await self.interruption(started_s)):
                return result
            self._interrupted_s = self._interrupted_s or started_s
            while reason:
                if time.monotonic() >= deadline_s:
                    return Check.unknown(reason)
                await asyncio.sleep(min(POLL_INTERVAL_S, deadline_s - time.monotonic()))
                reason = await self.interruption()

    async def interruption(self, since_s: float = math.inf) -> str:
        """Implement `RunsUnit.interruption`. If systemd cannot be queried, only an upgrade counts."""
        if self._is_overdue() or not guard.may_start(self.name):
            return ""
        try:
            async with asyncio.timeout(self._tools.limits.check_ms * QUERY_SHARE / 1_000):
                await self._poll_package_manager()
                units = await self._with_members()
        except QUERY_ERRORS:
            return "systemd does not respond during a package upgrade" if self._is_upgrading() else ""
        return next(filter(None, (self._describe_interruption(unit, since_s) for unit in units)), "")

    async def describe_reload(self, since_s: float) -> str:
        """Implement `RunsUnit.describe_reload`."""
        try:
            async with asyncio.timeout(self._tools.limits.check_ms * QUERY_SHARE / 1_000):
                units = await self._with_members()
        except QUERY_ERRORS:
            return ""
        earliest_s = time.monotonic() - RELOAD_GRACE_S
        for unit in units:
            if unit.reloaded_at_s and earliest_s < since_s < unit.reloaded_at_s + RELOAD_ONSET_S:
                return f"{unit.name} has just been reloaded"
        return ""

    async def attend(self) -> None:
        """Keep the guard installed and open, finish package upgrades, and report when a restart is due."""
        self._stands_by, inspect_s, upgrade_s = False, 0.0, None
        while True:
            adopts = self._tools.authority.ms_left() > 0 and not guard.may_start(self.name)
            if (running_since_s := await self._poll_package_manager()) is not None:
                upgrade_s = upgrade_s or running_since_s
            elif upgrade_s is not None:
                await self._start_if_stopped_since(upgrade_s)
                inspect_s, upgrade_s = 0.0, None
            if adopts or (guard.may_start(self.name) and time.monotonic() >= inspect_s):
                await guard.install_guard(self._tools.run, self.name, self._tools.mounts, owner=adopts)
                is_due = upgrade_s is None and await self._report_restart_due()
                inspect_s = time.monotonic() + (RESTART_DUE_INTERVAL_S if is_due else INSPECTION_INTERVAL_S)
            await sleep_until_tick(POLL_INTERVAL_S)

    async def stand_by(self) -> None:
        """Keep the guard installed and closed, even after `systemctl revert`."""
        while self.prepare_stop():
            await guard.install_guard(self._tools.run, self.name, self._tools.mounts)
            await self._runs_unmounted()
            await asyncio.sleep(INSPECTION_INTERVAL_S)

    def _describe_interruption(self, unit: UnitStatus, since_s: float) -> str:
        now_s = time.monotonic()
        if unit.has_crashed or unit.active == "reloading":
            return ""
        if unit.has_job:
            return f"systemd is restarting or stopping {unit.name} on request"
        if unit.stopped and self._is_upgrading():
            return f"{unit.name} is stopped while the package manager is running"
        if unit.stopped:
            is_recent = now_s - self._stopped_at(unit) < STOP_GRACE_S
            return f"{unit.name} has just been stopped" if is_recent else ""
        limits = self._tools.limits
        prolonged_ms = limits.restore_most_ms if now_s < self.prolonged_until_s else 0
        earliest_s = max(since_s, self._started_s, now_s - max(limits.recover_ms, prolonged_ms) / 1_000)
        return f"{unit.name} has just been restarted" if now_s - unit.active_for_s > earliest_s else ""

    def _stopped_at(self, unit: UnitStatus) -> float:
        """Return when a unit stopped. systemd forgets that time when it unloads a disabled unit."""
        return unit.stopped_at_s or self._interrupted_s or time.monotonic()

    def _is_overdue(self) -> bool:
        limit_s = self._tools.limits.restore_most_ms / 1_000
        return self._interrupted_s is not None and time.monotonic() - self._interrupted_s > limit_s

    def _is_upgrading(self) -> bool:
        return time.monotonic() - self._upgrade_seen_s < STOP_GRACE_S

    async def _poll_package_manager(self) -> float | None:
        if (started_s := await _query_package_manager()) is not None:
            self._upgrade_seen_s = time.monotonic()
        return started_s

    async def _is_stopped_for_upgrade(self) -> bool:
        if self._is_overdue() or await self._poll_package_manager() is None:
            return False
        return any(unit.stopped and not unit.has_crashed for unit in await self._with_members())

    async def _start_if_stopped_since(self, upgrade_s: float) -> None:
        """Start what an upgrade has left stopped: a disabled unit, or one that requires the upgraded one."""
        for unit in await self._with_members():
            if unit.stopped and not unit.has_crashed and self._stopped_at(unit) >= upgrade_s:
                self._tools.log(f"starting {unit.name}, which a package upgrade has left stopped")
                await self._tools.run(
                    "systemctl", "--no-ask-password", "start", "--no-block", "--", unit.name
                )

    async def _report_restart_due(self) -> bool:
        pids = [pid for unit in await self._with_members() for pid in unit.pids()]
        if path := await replaced_program(self._tools.run, pids):
            text = message("restart-due", unit=self.name, node=self._tools.node, path=path)
            self._tools.conditions.set("restart-due", self.name, text)
        else:
            self._tools.conditions.clear("restart-due", self.name)
        return bool(path)

    async def _with_members(self) -> list[UnitStatus]:
        unit = await query_unit(self._tools.run, self.name)
        members = [await query_unit(self._tools.run, name) for name in unit.members]
        return [unit, *(member for member in members if member.type != "oneshot")]

    def missing_mount(self) -> str:
        """Return a mount point that the unit needs and on which nothing is mounted, or ""."""
        mounted = {mount.mount_point for mount in read_mounts()} if self._tools.mounts else set()
        return next((str(point) for point in self._tools.mounts if str(point) not in mounted), "")

    async def _runs_unmounted(self) -> bool:
        """Return whether the unit's current run was ever seen without its marker and one of its mounts."""
        is_unmounted = not guard.may_start(self.name) and bool(self.missing_mount())
        if not is_unmounted and not self._unmounted_run.read():
            return False
        unit = await query_unit(self._tools.run, self.name)
        runs = not unit.stopped and (is_unmounted or unit.invocation == self._unmounted_run.read())
        self._unmounted_run.write(unit.invocation if runs else "")
        return runs
