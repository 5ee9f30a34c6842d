"""Delivers the notice log to one notification destination, in order and at least once.

Invariants:
- Messages are sent one at a time in log order. The next is sent only after the previous one has been
  accepted.
- The position is saved after each delivery, so a restart may repeat a notice but never skips one.
- The backlog is bounded by the size of the notice log. Notices that leave the log undelivered are replaced by
  one message that reports the gap.
- A failed delivery is retried indefinitely with exponential backoff, and delays no other destination.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from typing import Protocol

from agent.core.effects import Kind, Notice, Severity
from agent.core.phrases import Words, say
from agent.notify.contract import Destination, NotSent
from agent.notify.cursor import Damaged, Position
from agent.notify.message import Logged, NoticeMessage, dropped_message, message_of

LONGEST_PAUSE_S = 300.0
TELL_AFTER_S = 60.0  # After a destination has failed for this long, a notice is emitted for the others.
WRITE_EVERY = 500  # While all notices are filtered out, the position is saved once per this many IDs.

_log = logging.getLogger(__name__)

Tell = Callable[[Kind, Severity, Words], None]


class NoticeSource(Protocol):
    """Read access to the retained entries of this node's notice log."""

    @property
    def last_id(self) -> int:
        """Return an ID that is lower than that of every future notice. It is 0 before the first notice."""

    def all(self) -> Iterable[Logged]:
        """Return all retained notices, oldest first."""


class Outbox:
    """The background task that delivers notices to one destination. Start it with `run`."""

    def __init__(
        self,
        name: str,
        destination: Destination,
        wants: Callable[[Notice], bool],
        source: NoticeSource,
        *,
        position: Position,
        cluster: str,
        node: str,
        tell: Tell,
        language: str = "en",
    ) -> None:
        self._language = language
        self._name, self._destination, self._wants, self._source = name, destination, wants, source
        self._position, self._cluster, self._node, self._tell = position, cluster, node, tell
        self._from = source.last_id  # A new destination starts after this ID.
        # The newest notice that the agent's previous run could have delivered.
        self._newest = max((entry.id for entry in source.all()), default=0)
        self._wake = asyncio.Event()
        self._at = self._written = 0  # the last ID that was processed, and the last that was saved to disk
        self._unknown_before = 0  # If not 0, it is unknown which notices with lower IDs were delivered.
        self._disk_fails = self._told = False
        self._failing_since: float | None = None

    def wake(self) -> None:
        """Signal that the notice log has new entries."""
        self._wake.set()

    async def run(self) -> None:
        """Deliver the backlog and then each new notice, until cancelled."""
        await self._until_it_works(self._begin)
        await self._destination.warm_up()
        while True:
            self._wake.clear()
            await self._until_it_works(self._send_all)
            await self._wake.wait()

    async def _until_it_works(self, work: Callable[[], Awaitable[bool]]) -> None:
        failures = 0
        while not await work():
            failures += 1
            await asyncio.sleep(pause_s(failures))

    async def _begin(self) -> bool:
        """Load the saved delivery position. Return False if it cannot be read and the call should be retried.

        A destination without a saved position starts with the next new notice.
        """
        try:
            saved = await self._position.read()
        except Damaged as error:
            _log.warning("%s", error)
            saved, self._unknown_before = None, self._from + 1
        except OSError as error:
            _log.warning(
                "cannot read the position of the destination %s from %s: %s",
                self._name,
                self._position.path,
                error.strerror,
            )
            return False
        # IDs jump when the agent restarts. A destination that was up to date skips the gap, which is empty.
        self._at = self._from if saved is None or saved >= self._newest else saved
        if saved != self._at:
            await self._write()
        else:
            self._written = saved
        return True

    async def _send_all(self) -> bool:
        """Send all pending notices in order. Return False as soon as a delivery fails, and otherwise True."""
        for sent_id, message in self._due():
            if message is not None:
                if not await self._try(message):
                    return False
                self._unknown_before = 0
            self._at = sent_id
            if message is not None or self._at - self._written >= WRITE_EVERY:
                await self._write()
        return True

    def _due(self) -> Iterator[tuple[int, NoticeMessage | None]]:
        """Yield (ID, message) for each notice after the current position. The message is None if it is
        filtered out.

        If notices were dropped from the log or the position was lost, first yield a message that reports
        this.
        """
        entries = tuple(self._source.all())
        first = bisect_right(entries, self._at, key=lambda item: item.id)
        if self._unknown_before:
            text = say("notices-unknown", before=self._unknown_before)
            yield (
                self._at,
                dropped_message(self._node, self._cluster, self._at, text, language=self._language),
            )
        elif first == 0 and entries and entries[0].id > self._at + 1:
            last = entries[0].id - 1
            text = say("notices-dropped", count=last - self._at, first=self._at + 1, last=last)
            yield last, dropped_message(self._node, self._cluster, last, text, language=self._language)
        for entry in entries[first:]:
            is_wanted = self._wants(entry.notice)
            yield entry.id, message_of(entry, self._cluster, self._language) if is_wanted else None

    async def _try(self, message: NoticeMessage) -> bool:
        try:
            await self._destination.send(message)
        except NotSent as error:
            self._failed(str(error))
            return False
        except Exception as error:  # noqa: BLE001 (a bug in a notification must never stop the agent)
            _log.exception("internal error in Kagemusha while sending to the destination %s", self._name)
            self._failed(f"internal error in the agent: {type(error).__name__}")
            return False
        self._worked()
        return True

    def _failed(self, why: str) -> None:
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
            _log.warning("cannot deliver notices to the destination %s, will retry: %s", self._name, why)
        elif not self._told and now - self._failing_since >= TELL_AFTER_S:
            self._told = True
            self._tell(Kind.DESTINATION_FAILED, Severity.WARNING, f"{self._name}: {why}")

    def _worked(self) -> None:
        if self._failing_since is not None:
            _log.info("the destination %s accepts notices again", self._name)
        if self._told:
            self._tell(Kind.DESTINATION_MENDED, Severity.INFO, say("destination-works", name=self._name))
        self._failing_since, self._told = None, False

    async def _write(self) -> None:
        """Save the delivery position. If that fails, notices sent since the last save are repeated after a
        restart.
        """
        try:
            await _to_its_end(self._position.write(self._at))
        except OSError as error:
            if not self._disk_fails:
                _log.warning(
                    "cannot save the notification position to %s: %s", self._position.path, error.strerror
                )
            self._disk_fails = True
        else:
            self._disk_fails, self._written = False, self._at


async def _to_its_end(write: Coroutine[None, None, None]) -> None:
    """Await a write of the delivery position, and let it finish even if the caller is cancelled.

    An unsaved position would cause duplicate deliveries. The write has its own timeout, so the wait is
    bounded.
    """
    writing = asyncio.ensure_future(write)
    try:
        await asyncio.shield(writing)
    except asyncio.CancelledError:
        await asyncio.wait([writing])
        if not writing.cancelled() and (error := writing.exception()) is not None:
            _log.warning("cannot save a notification position: %s", error)
        raise


def pause_s(tries: int) -> float:
    """Return the retry delay in seconds after consecutive `failures`, using exponential backoff with
    jitter.
    """
    max_delay_s = min(2.0 ** min(tries - 1, 20), LONGEST_PAUSE_S)
    return max_delay_s * random.uniform(0.5, 1.0)  # noqa: S311 (jitter)
