"""The guardian process and the watchdog device, which fence this node when its agent cannot.

Hierarchies that were left running without a lease (`policy/shutdown.py`) are recorded for the next agent.
That file is in the runtime directory, a tmpfs, so writing it waits for no disk and a reboot discards it.
Without the file, the next agent needs a majority before its watchdog fires.

Invariants:
- After every step of the core, both timers get the self-fence deadline, which is never later than the end of
  this node's authority. If the authority is not renewed, the last deadline expires.
- A lost guardian or watchdog raises an alarm, and is replaced as soon as possible.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.config.model import Config
from agent.config.schema.watchdog import SHORTEST_MS, SLACK_MS, timeouts_for
from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.enums import Quorum
from agent.core.events import LifelineReady
from agent.core.ids import FOREVER, Instant, later
from agent.core.messages import Register
from agent.core.phrases import Words, say
from agent.core.policy.shutdown import left_running
from agent.fencing import reset_scope
from agent.fencing.guardian_supervisor import Guard, GuardFailed
from agent.fencing.reset_scope import ResetScope
from agent.fencing.watchdog import Watchdog, WatchdogFailed

AGAIN_S = 5.0

_log = logging.getLogger(__name__)


class SelfFenceTimers:
    """The guardian and the watchdog of one agent; in mode `none` there is neither."""

    def __init__(
        self,
        config: Config,
        directory: Path,
        clock_ms: Callable[[], Instant],
        tell: Callable[[Kind, Severity, Words], None],
    ) -> None:
        self._config, self._clock_ms, self._tell = config, clock_ms, tell
        self._guard: Guard | None = None
        self._watchdog: Watchdog | None = None
        self._harmless_by: Instant = FOREVER
        self._feeding: asyncio.TimerHandle | None = None
        self._troubles: dict[str, str] = {}
        self._is_idle = False
        self._left = LeftRunning(directory / "left-running.json")
        if config.cluster.quorum is Quorum.MAJORITY:
            self._guard = Guard(directory / "guard", config.self_fence, config.cluster.takeover_margin_ms)

    @property
    def troubles(self) -> list[str]:
        """What doesn't protect this node though it should."""
        return list(self._troubles.values())

    async def start(self) -> LifelineReady:
        """Have both ready before the first restore, as far as they can be had."""
        self._look_at_reach()
        await self._start_guard()
        await self._open_watchdog()
        has_watchdog = self._config.watchdog is not None and timeouts_for(self._config.cluster) is not None
        is_counting = has_watchdog or self._guard is None or not self._guard.is_disarmed
        watchdog_ms = self._last_feed_ms if has_watchdog else 0
        return LifelineReady(self._clock_ms(), is_counting, self._left.read(), watchdog_ms)

    async def run(self) -> None:
        """Replace what is lost."""
        while True:
            if self._guard is not None and self._guard.alive:
                with suppress(TimeoutError):
                    async with asyncio.timeout(AGAIN_S):
                        await self._guard.died()
                    self._report("guardian", "it has ended")
            else:
                await asyncio.sleep(AGAIN_S)
            await self._start_guard()
            if self._watchdog is None or self._watchdog.trouble:
                await self._open_watchdog()

    def follow(self, parts: NodeContext) -> None:
        """After each step, before its effects."""
        self.set(parts.harmless_by(), remembers=parts.state.quorum.learning is None)
        self._left.note(left_running(parts) if self._guard is not None else ())

    def set(self, harmless_by: Instant, *, remembers: bool = True) -> None:
        """`harmless_by` of the core's parts; never waits. An instant in the past is told to nobody.

        Not `remembers`: this node's state is lost, and with it what an earlier life ran here. A guardian that
        was told an instant by that life isn't called off.
        """
        self._harmless_by, self._is_idle = harmless_by, harmless_by >= FOREVER and remembers
        self._stop_feeding()
        if harmless_by <= self._clock_ms():
            return
        by = None if harmless_by >= FOREVER else harmless_by
        if self._guard is not None and (remembers or by is not None):
            # It needs a moment to act, and shares the margin's second half.
            early_ms = self._config.cluster.takeover_margin_ms // 4
            self._guard.set(by if by is None else later(by, -early_ms))
        self._feed(by)

    def _feed(self, by: Instant | None) -> None:
        """Now, again before its shortest timeout could end, and last when that only just ends in time.

        The core's steps may be further apart than that timeout. And a watchdog that fires a step's distance
        early leaves no time for the vote that replaces a lost one.
        """
        if self._watchdog is None:
            return
        self._watchdog.feed(by)
        last_in_ms = (by or FOREVER) - self._clock_ms() - self._last_feed_ms
        if (wait_ms := min(last_in_ms, SHORTEST_MS // 2)) > 0:
            self._feeding = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._feed, by)

    @property
    def _last_feed_ms(self) -> int:
        """So long before an instant the watchdog can still be set to it."""
        return (self._watchdog.shortest_ms if self._watchdog is not None else SHORTEST_MS) + SLACK_MS // 2

    def _stop_feeding(self) -> None:
        if self._feeding is not None:
            self._feeding.cancel()

    async def close(self, *, disarm: bool) -> None:
        """Let go of both; they end this node unless another agent takes them up in time.

        Not with `disarm`, and not if they were last told that nothing has to end.
        """
        disarm = disarm or self._is_idle
        try:
            if self._guard is not None:
                await self._guard.close(disarm=disarm)
        except GuardFailed as error:
            _log.warning("%s", error)
        self._stop_feeding()
        try:
            if self._watchdog is not None:
                await self._watchdog.close(disarm=disarm)
        except WatchdogFailed as error:
            _log.critical("%s", error)

    def _look_at_reach(self) -> None:
        found = reset_scope.look(self._config.self_fence)
        if found.wrong:
            self._troubles["reach"] = found.value
            self._tell(Kind.UNGUARDED, Severity.ALARM, found.value)
        elif found is ResetScope.UNKNOWN:
            _log.warning("%s", found.value)

    async def _start_guard(self) -> None:
        if self._guard is None or self._guard.alive:
            return
        try:
            started = await self._guard.start()
        except GuardFailed as error:
            self._report("guardian", str(error))
        else:
            _log.info("guarded by %s", started)
            self._report("guardian", "")

    async def _open_watchdog(self) -> None:
        setup, cluster = self._config.watchdog, self._config.cluster
        if setup is None:
            return
        if (timeouts := timeouts_for(cluster)) is None:  # the configuration's notes say so
            return
        by = None if self._harmless_by >= FOREVER else self._harmless_by
        watchdog, former = Watchdog(setup.device, timeouts, self._clock_ms), self._watchdog
        try:
            if former is not None:
                self._watchdog = None
                await former.close(disarm=by is None)
            _log.info("watchdog: %s", await watchdog.open(by))
        except WatchdogFailed as error:
            self._report("watchdog", str(error))
        else:
            self._watchdog = watchdog
            self._report("watchdog", "")

    def _report(self, what: str, trouble: str) -> None:
        """An alarm at the first trouble, a word at its end."""
        known = self._troubles.pop(what, "")
        if trouble:
            self._troubles[what] = f"{what}: {trouble}"
        if trouble and not known:
            self._tell(Kind.UNGUARDED, Severity.ALARM, say("unguarded", what=what, why=trouble))
        elif known and not trouble:
            self._tell(Kind.UNGUARDED, Severity.INFO, say("guarded", what=what))


_log = logging.getLogger(__name__)


class LeftRunning:
    """That file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._noted: tuple[Register, ...] | None = None  # by this life

    def read(self) -> tuple[Register, ...]:
        """Nothing, if it is missing or damaged."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=tuple[Register, ...])
        except (OSError, ValueError, msgspec.DecodeError):
            return ()

    def note(self, registers: tuple[Register, ...]) -> None:
        """What it said before is gone, also where there is no room for this."""
        if registers == self._noted:
            return
        self._noted = registers
        try:
            self._path.unlink(missing_ok=True)
            if registers:
                self._path.write_bytes(msgspec.json.encode(registers))
        except OSError as error:
            _log.warning("the next agent can't be told what is left running: %s", error)
