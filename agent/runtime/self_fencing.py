"""Control of the guardian process and the watchdog device, which fence this node when its agent cannot.

Hierarchies that were left running without a lease (`agent.core.policy.planned.shutdown`) are recorded in a
file for the agent's next run. The file is in the runtime directory, a tmpfs, so writing it never waits for a
disk and a reboot discards it. Without the file, the restarted agent must obtain a majority before its
watchdog fires.

Invariants:
- After every step of the core, both timers receive the self-fence deadline, which is never later than the end
  of this node's authority. If the authority is not renewed, the last deadline expires.
- A lost guardian or watchdog raises an alarm, and is replaced as soon as possible.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.config.model import Config
from agent.config.schema.watchdog import MIN_TIMEOUT_MS, SLACK_MS, timeouts_for
from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.enums import Quorum
from agent.core.events import SelfFenceTimersReady
from agent.core.ids import FOREVER, NEVER, Instant, later
from agent.core.messages import Register
from agent.core.policy.planned.shutdown import unattended_registers
from agent.core.text.phrases import Text, message
from agent.fencing import reset_scope
from agent.fencing.guardian_supervisor import GuardianError, GuardianSupervisor
from agent.fencing.reset_scope import ResetScope
from agent.fencing.watchdog import Watchdog, WatchdogError
from agent.notify.conditions import Conditions
from agent.runtime.platform import REAL_PLATFORM, Platform
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind

RETRY_INTERVAL_S = 5.0
NEAR_MISS_INTERVAL_MS = 60_000  # The minimum time between two events about the watchdog's near misses.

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
        conditions: Conditions,
        *,
        platform: Platform = REAL_PLATFORM,
        emit: Callable[[Kind, Severity, Text], None] = lambda *_: None,
    ) -> None:
        self._emit = emit
        self._next_near_miss_at = NEVER
        self._config, self._clock_ms, self._conditions = config, clock_ms, conditions
        self._platform = platform
        self._guardian: GuardianSupervisor | None = None
        self._watchdog: Watchdog | None = None
        self._deadline: Instant = FOREVER
        self._feed_timer: asyncio.TimerHandle | None = None
        self._is_idle = False
        self._left_running = LeftRunningFile(directory / "left-running.json")
        if config.cluster.quorum is Quorum.MAJORITY:
            self._guardian = platform.open_guardian(
                directory / "guard", config.self_fence, config.cluster.takeover_margin_ms
            )

    async def start(self) -> SelfFenceTimersReady:
        """Start the guardian, open the watchdog, and return an event that reports their state.

        Call this before any resource is restored. A mechanism that is unavailable raises an alarm, but does
        not prevent the start.
        """
        self._check_reset_scope()
        await self._start_guardian()
        await self._open_watchdog()
        has_watchdog = self._config.watchdog is not None and timeouts_for(self._config.cluster) is not None
        is_counting = has_watchdog or self._guardian is None or not self._guardian.is_disarmed
        watchdog_ms = self._last_feed_ms if has_watchdog else 0
        return SelfFenceTimersReady(self._clock_ms(), is_counting, self._left_running.read(), watchdog_ms)

    async def run(self) -> None:
        """Restart the guardian and reopen the watchdog whenever they fail, until cancelled."""
        while True:
            if self._guardian is not None and self._guardian.alive:
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_INTERVAL_S):
                        await self._guardian.wait_for_exit()
                    self._report("guardian", "the guardian process has exited")
            else:
                await asyncio.sleep(RETRY_INTERVAL_S)
            await self._start_guardian()
            if self._watchdog is None or self._watchdog.feed_error:
                await self._open_watchdog()

    def update(self, node_context: NodeContext) -> None:
        """Update both timers and the record of unattended hierarchies from the core's state.

        Call this after each step of the core, before its effects are executed.
        """
        self.set_deadline(
            node_context.self_fence_deadline(), state_known=node_context.state.quorum.learning is None
        )
        self._left_running.write(unattended_registers(node_context) if self._guardian is not None else ())

    def set_deadline(self, deadline: Instant, *, state_known: bool = True) -> None:
        """Set the self-fence deadline on the guardian and the watchdog, without blocking.

        FOREVER means that there is no deadline. A deadline in the past is not passed on, so the timers expire
        as they were last set.

        `state_known` is False if this node has lost its state, and so cannot know what its previous run left
        in service. A guardian deadline from that run is then not cancelled.
        """
        self._deadline, self._is_idle = deadline, deadline >= FOREVER and state_known
        self._stop_feeding()
        if deadline <= self._clock_ms():
            return
        expires_at = None if deadline >= FOREVER else deadline
        if self._guardian is not None and (state_known or expires_at is not None):
            # The guardian needs time to act, so it fires early, in the second half of the takeover margin.
            early_ms = self._config.cluster.takeover_margin_ms // 4
            self._guardian.set_deadline(expires_at if expires_at is None else later(expires_at, -early_ms))
        self._feed(expires_at)

    def _feed(self, deadline: Instant | None) -> None:
        """Feed the watchdog now, and schedule further feeds so that it fires just before `deadline`.

        Feeds repeat within the watchdog's shortest timeout, because the core's steps may be further apart
        than that. The last feed happens at the latest moment at which that timeout still ends by the
        deadline. A watchdog that fired one step interval early would leave no time to replace a lost vote.
        """
        if self._watchdog is None:
            return
        self._watchdog.feed(deadline)
        self._report_near_miss(self._watchdog.take_near_miss_ms())
        last_in_ms = (deadline or FOREVER) - self._clock_ms() - self._last_feed_ms
        if (wait_ms := min(last_in_ms, MIN_TIMEOUT_MS // 2)) > 0:
            self._feed_timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._feed, deadline)

    def _report_near_miss(self, left_ms: int | None) -> None:
        if left_ms is not None and self._clock_ms() >= self._next_near_miss_at:
            self._next_near_miss_at = later(self._clock_ms(), NEAR_MISS_INTERVAL_MS)
            self._emit(Kind.WATCHDOG_NEAR_MISS, Severity.WARNING, message("watchdog-near-miss", ms=left_ms))

    @property
    def _last_feed_ms(self) -> int:
        """Return how long before a deadline the last feed must happen for the watchdog to fire in time."""
        return (
            self._watchdog.min_timeout_ms if self._watchdog is not None else MIN_TIMEOUT_MS
        ) + SLACK_MS // 2

    def _stop_feeding(self) -> None:
        if self._feed_timer is not None:
            self._feed_timer.cancel()

    async def close(self, *, disarm: bool) -> None:
        """Release the guardian and the watchdog.

        They stay armed, and fence this node unless a new agent takes them over in time. They are disarmed
        instead if `disarm` is set or there is no self-fence deadline.
        """
        disarm = disarm or self._is_idle
        try:
            if self._guardian is not None:
                await self._guardian.close(disarm=disarm)
        except GuardianError as error:
            _log.warning("%s", error)
        self._stop_feeding()
        try:
            if self._watchdog is not None:
                await self._watchdog.close(disarm=disarm)
        except WatchdogError as error:
            _log.critical("%s", error)

    def _check_reset_scope(self) -> None:
        """Check what a self-fence would reset on this host, and report if that is inadequate or unknown."""
        scope = reset_scope.detect(self._config.self_fence)
        if scope.is_unsafe:
            self._conditions.set(Kind.UNGUARDED, "reset", scope.value)
        elif scope is ResetScope.UNKNOWN:
            _log.warning("%s", scope.value)

    async def _start_guardian(self) -> None:
        if self._guardian is None or self._guardian.alive:
            return
        try:
            started = await self._guardian.start()
        except GuardianError as error:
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
        deadline = None if self._deadline >= FOREVER else self._deadline
        watchdog = self._platform.open_watchdog(setup.device, timeouts, self._clock_ms)
        previous = self._watchdog
        try:
            if previous is not None:
                self._watchdog = None
                await previous.close(disarm=deadline is None)
            _log.info("Opened the watchdog: %s", await watchdog.open(deadline))
        except WatchdogError as error:
            self._report("watchdog", str(error))
        else:
            self._watchdog = watchdog
            self._report("watchdog", "")

    def _report(self, mechanism: str, problem: str) -> None:
        """Record the state of the guardian or the watchdog, where an empty `problem` means that it works.

        Raise an alarm when the mechanism first fails, and emit a notice when it recovers.
        """
        if problem:
            self._conditions.set(Kind.UNGUARDED, mechanism, message("unguarded", what=mechanism, why=problem))
        else:
            self._conditions.clear(Kind.UNGUARDED, mechanism, message("guarded", what=mechanism))


_log = logging.getLogger(__name__)


class LeftRunningFile:
    """The file that tells the agent's next run which hierarchies were left running without a lease."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written: tuple[Register, ...] | None = None  # the registers that this run last wrote

    def read(self) -> tuple[Register, ...]:
        """Return the registers of the hierarchies left running, or () if the file is missing or damaged."""
        try:
            return read_document(StoreKind.LEFT_RUNNING, self._path, tuple[Register, ...]).content or ()
        except OSError:
            return ()

    def write(self, registers: tuple[Register, ...]) -> None:
        """Record the registers of the hierarchies left running, if they have changed.

        The old file is deleted first, so no stale record survives even if the filesystem is full.
        """
        if registers == self._written:
            return
        self._written = registers
        try:
            self._path.unlink(missing_ok=True)
            if registers:
                self._path.write_bytes(msgspec.json.encode(registers))
        except OSError as error:
            _log.warning("Cannot record the hierarchies left running for the agent's next start: %s", error)
