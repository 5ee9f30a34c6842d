"""Control of the guardian process and the watchdog device, which fence this node when its agent cannot.

Hierarchies that were left running without a lease (`policy/shutdown.py`) are recorded in a file for the
agent's next run. The file is in the runtime directory, a tmpfs, so writing it never waits for a disk and a
reboot discards it. Without the file, the restarted agent must obtain a majority before its watchdog fires.

Invariants:
- After every step of the core, both timers receive the self-fence deadline, which is never later than the end
  of this node's authority. If the authority is not renewed, the last deadline expires.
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
    """The guardian process and the watchdog device that enforce this node's self-fence deadline.

    Quorum mode `none` uses neither.
    """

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
        """Return a description of each self-fencing mechanism that should protect this node but does not."""
        return list(self._troubles.values())

    async def start(self) -> LifelineReady:
        """Start the guardian, open the watchdog, and return an event that reports their state.

        Call this before any resource is restored. A mechanism that is unavailable raises an alarm, but does
        not prevent the start.
        """
        self._look_at_reach()
        await self._start_guard()
        await self._open_watchdog()
        has_watchdog = self._config.watchdog is not None and timeouts_for(self._config.cluster) is not None
        is_counting = has_watchdog or self._guard is None or not self._guard.is_disarmed
        watchdog_ms = self._last_feed_ms if has_watchdog else 0
        return LifelineReady(self._clock_ms(), is_counting, self._left.read(), watchdog_ms)

    async def run(self) -> None:
        """Restart the guardian and reopen the watchdog whenever they fail, until cancelled."""
        while True:
            if self._guard is not None and self._guard.alive:
                with suppress(TimeoutError):
                    async with asyncio.timeout(AGAIN_S):
                        await self._guard.died()
                    self._report("guardian", "the guardian process has exited")
            else:
                await asyncio.sleep(AGAIN_S)
            await self._start_guard()
            if self._watchdog is None or self._watchdog.trouble:
                await self._open_watchdog()

    def follow(self, parts: NodeContext) -> None:
        """Update both timers and the record of unattended hierarchies from the core's state.

        Call this after each step of the core, before its effects are executed.
        """
        self.set(parts.harmless_by(), remembers=parts.state.quorum.learning is None)
        self._left.note(left_running(parts) if self._guard is not None else ())

    def set(self, harmless_by: Instant, *, remembers: bool = True) -> None:
        """Set the self-fence deadline on the guardian and the watchdog, without blocking.

        FOREVER means that there is no deadline. A deadline in the past is not passed on, so the timers expire
        as they were last set.

        `state_known` is False if this node has lost its state, and so cannot know what its previous run left
        in service. A guardian deadline from that run is then not cancelled.
        """
        self._harmless_by, self._is_idle = harmless_by, harmless_by >= FOREVER and remembers
        self._stop_feeding()
        if harmless_by <= self._clock_ms():
            return
        expires_at = None if harmless_by >= FOREVER else harmless_by
        if self._guard is not None and (remembers or expires_at is not None):
            # The guardian needs time to act, so it fires early, in the second half of the takeover margin.
            early_ms = self._config.cluster.takeover_margin_ms // 4
            self._guard.set(expires_at if expires_at is None else later(expires_at, -early_ms))
        self._feed(expires_at)

    def _feed(self, by: Instant | None) -> None:
        """Feed the watchdog now, and schedule further feeds so that it fires just before `deadline`.

        Feeds repeat within the watchdog's shortest timeout, because the core's steps may be further apart
        than that. The last feed happens at the latest moment at which that timeout still ends by the
        deadline. A watchdog that fired one step interval early would leave no time to replace a lost vote.
        """
        if self._watchdog is None:
            return
        self._watchdog.feed(by)
        last_in_ms = (by or FOREVER) - self._clock_ms() - self._last_feed_ms
        if (wait_ms := min(last_in_ms, SHORTEST_MS // 2)) > 0:
            self._feeding = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._feed, by)

    @property
    def _last_feed_ms(self) -> int:
        """Return how long before a deadline the last feed must happen for the watchdog to fire in time."""
        return (self._watchdog.shortest_ms if self._watchdog is not None else SHORTEST_MS) + SLACK_MS // 2

    def _stop_feeding(self) -> None:
        if self._feeding is not None:
            self._feeding.cancel()

    async def close(self, *, disarm: bool) -> None:
        """Release the guardian and the watchdog.

        They stay armed, and fence this node unless a new agent takes them over in time. They are disarmed
        instead if `disarm` is set or there is no self-fence deadline.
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
        """Check what a self-fence would reset on this host, and report if that is inadequate or unknown."""
        scope = reset_scope.look(self._config.self_fence)
        if scope.wrong:
            self._troubles["reach"] = scope.value
            self._tell(Kind.UNGUARDED, Severity.ALARM, scope.value)
        elif scope is ResetScope.UNKNOWN:
            _log.warning("%s", scope.value)

    async def _start_guard(self) -> None:
        if self._guard is None or self._guard.alive:
            return
        try:
            started = await self._guard.start()
        except GuardFailed as error:
            self._report("guardian", str(error))
        else:
            _log.info("The guardian is running: %s", started)
            self._report("guardian", "")

    async def _open_watchdog(self) -> None:
        setup, cluster = self._config.watchdog, self._config.cluster
        if setup is None:
            return
        if (timeouts := timeouts_for(cluster)) is None:  # A configuration warning already reports this.
            return
        deadline = None if self._harmless_by >= FOREVER else self._harmless_by
        watchdog, previous = Watchdog(setup.device, timeouts, self._clock_ms), self._watchdog
        try:
            if previous is not None:
                self._watchdog = None
                await previous.close(disarm=deadline is None)
            _log.info("Opened the watchdog: %s", await watchdog.open(deadline))
        except WatchdogFailed as error:
            self._report("watchdog", str(error))
        else:
            self._watchdog = watchdog
            self._report("watchdog", "")

    def _report(self, what: str, trouble: str) -> None:
        """Record the state of the guardian or the watchdog, where an empty `problem` means that it works.

        Raise an alarm when the mechanism first fails, and emit a notice when it recovers.
        """
        previous = self._troubles.pop(what, "")
        if trouble:
            self._troubles[what] = f"{what}: {trouble}"
        if trouble and not previous:
            self._tell(Kind.UNGUARDED, Severity.ALARM, say("unguarded", what=what, why=trouble))
        elif previous and not trouble:
            self._tell(Kind.UNGUARDED, Severity.INFO, say("guarded", what=what))


_log = logging.getLogger(__name__)


class LeftRunning:
    """The file that tells the agent's next run which hierarchies were left running without a lease."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._noted: tuple[Register, ...] | None = None  # the registers that this run last wrote

    def read(self) -> tuple[Register, ...]:
        """Return the registers of the hierarchies left running, or () if the file is missing or damaged."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=tuple[Register, ...])
        except (OSError, ValueError, msgspec.DecodeError):
            return ()

    def note(self, registers: tuple[Register, ...]) -> None:
        """Record the registers of the hierarchies left running, if they have changed.

        The old file is deleted first, so no stale record survives even if the filesystem is full.
        """
        if registers == self._noted:
            return
        self._noted = registers
        try:
            self._path.unlink(missing_ok=True)
            if registers:
                self._path.write_bytes(msgspec.json.encode(registers))
        except OSError as error:
            _log.warning("Cannot record the hierarchies left running for the agent's next start: %s", error)
