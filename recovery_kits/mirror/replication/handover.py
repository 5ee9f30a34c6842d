"""Replaces the working connection of an in-sync leg, without failing the leg or copying anything.

A new connection returns the leg to its comm path, and shows the size of an enlarged disk. The disk server
closes the old connection when it accepts the new one. The leg's wrapper holds back its requests meanwhile, so
that the kernel has nothing to resend. An array without wrappers attaches the leg again instead.

Invariants:
- The kernel gets the new connection only if it leads to the same leg, and the old relay had no unsent write.
  Nothing depends on the hold, which may expire.
- After a failure, the old connection either still works or is dead, which the leg controller then handles.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable

from agent.core.ids import Instant
from recovery_kits.mirror.fine.wrappers import Wrappers
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.replication.lag import LagTracker
from recovery_kits.mirror.replication.leg_policy import Backoff
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.spec import MirrorSpec

_PROBE_INTERVAL_MS, _STABLE_PROBES = 10_000, 3
_BACKOFF_MS = (60_000, 600_000, 3_600_000)  # Each return delays writes, so a flapping path is tried rarely.
_MIN_HOLD_S = 1.0
_POLL_INTERVAL_S = 0.02


class ReturnSchedule:
    """Decides when a leg returns to its comm path by itself."""

    def __init__(self) -> None:
        self._probe, self._backoff = Backoff(_PROBE_INTERVAL_MS), Backoff(*_BACKOFF_MS)
        self._good_probes = 0

    async def is_due(self, link: Link, now: Instant, *, timeout_s: float) -> bool:
        """Probe the configured comm path if it is time to, and return whether to replace the connection."""
        if not (self._probe.may_try(now) and self._backoff.may_try(now)):
            return False
        self._probe.record_failure(now)
        is_elsewhere = link.address != link.preferred_address
        is_wanted = is_elsewhere and await link.is_reachable(timeout_s=timeout_s, preferred_only=True)
        self._good_probes = self._good_probes + 1 if is_wanted else 0
        if self._good_probes < _STABLE_PROBES:
            return False
        self._good_probes = 0
        self._backoff.record_failure(now)
        return True


class Handover:
    """One replacement of a connection."""

    def __init__(
        self,
        link: Link,
        lag: LagTracker,
        spec: MirrorSpec,
        validate: Callable[[Session], Awaitable[None]],
    ) -> None:
        """Prepare the replacement. `validate` raises unless a session leads to the unchanged leg."""
        self._link, self._lag, self._validate = link, lag, validate
        self._limit_s = max(_MIN_HOLD_S, spec.dead_after_ms / 1_000)  # The longest hold.

    async def run(self, wrappers: Wrappers) -> None:
        """Replace the connection. Raises OSError, NbdError, CommandFailed and the errors of `validate`."""
        link, limit_s = self._link, self._limit_s
        if self._lag.details().get("lag_s", 0) > limit_s / 4:
            raise OSError(errno.EBUSY, "the target lags too far behind to replace its connection")
        async with wrappers.held(link.device, limit_s):
            async with asyncio.timeout(limit_s):
                await self._drain_relay()
            with link.replacing():
                async with await self._open() as session, asyncio.timeout(limit_s):
                    await link.wait_until_dead()
                    if not self._lag.is_delivered():
                        raise OSError(errno.EIO, "the previous relay has not delivered every write")
                    await self._lag.after_attach()
                    await link.replace(session)

    async def _drain_relay(self) -> None:
        """Wait until an async relay has delivered everything."""
        while self._lag.may_have_unsent:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if not self._link.io_counters().in_flight and self._lag.is_delivered():
                return

    async def _open(self) -> Session:
        working = self._link.address
        async with asyncio.timeout(self._limit_s):
            try:
                return await self._open_at(self._link.preferred_address)
            except NbdError:
                return await self._open_at(working)

    async def _open_at(self, address: str) -> Session:
        limit_s = self._limit_s
        self._link.async_directory = self._lag.create_relay_directory()
        async with asyncio.timeout(limit_s):
            session = await self._link.open_address(address, timeout_s=limit_s / 2)
            try:
                await self._validate(session)
            except BaseException:
                session.close()
                raise
        return session
