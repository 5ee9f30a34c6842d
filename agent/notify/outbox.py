"""Delivers the notice log to one notification destination, in order and at least once.

Invariants:
- Messages are sent one at a time in log order. The next is sent only after the previous one has been
  accepted.
- The position is saved after each delivery, so a restart may repeat a notice but never skips one.
- The backlog is bounded by the size of the notice log. Notices that leave the log undelivered are replaced by
  one message that reports the gap.
- A failed delivery is retried indefinitely with exponential backoff, and delays no other destination. A new
  alarm or incident ends the current delay.
"""

import asyncio
import logging
import random
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from typing import Protocol

from agent.core.effects import Kind, Notice, Severity
from agent.core.text.output import attach_output
from agent.core.text.phrases import message
from agent.notify.conditions import Conditions
from agent.notify.contract import Destination, NotSentError
from agent.notify.cursor import CorruptPositionError, PositionFile
from agent.notify.message import NoticeLogEntry, NoticeMessage, build_message, dropped_message
from agent.notify.takeover import as_failover
from agent.system.blocking import shielded
from agent.system.log import mark_output

MAX_RETRY_DELAY_S = 300.0
URGENT_RETRY_S = 2.0  # New alarms and incidents cause at most one retry in this time.
REPORT_FAILURE_AFTER_S = (
    60.0  # After a destination has failed for this long, a notice is emitted for the others.
)
SAVE_INTERVAL_IDS = 500  # While all notices are filtered out, the position is saved once per this many IDs.

_log = logging.getLogger(__name__)


class NoticeSource(Protocol):
    """Read access to the retained entries of this node's notice log."""

    @property
    def last_id(self) -> int:
        """Return an ID that is lower than that of every future notice. It is 0 before the first notice."""

    def all(self) -> Iterable[NoticeLogEntry]:
        """Return all retained notices, oldest first."""


class Outbox:
    """The background task that delivers notices to one destination. Start it with `run`."""

    def __init__(
        self,
        name: str,
        destination: Destination,
        notice_filter: Callable[[Notice], bool],
        source: NoticeSource,
        *,
        position: PositionFile,
        cluster: str,
        node: str,
        conditions: Conditions,
        language: str = "en",
        with_output: bool = False,
        may_be_clone: Callable[[], bool] = lambda: False,
    ) -> None:
        self._language, self._may_be_clone = language, may_be_clone
        self._build_message = partial(
            build_message, cluster=cluster, language=language, with_output=with_output
        )
        self._clone_alarm_id = 0  # the last alarm that was sent ahead of the backlog
        self._name, self._destination, self._notice_filter, self._source = (
            name,
            destination,
            notice_filter,
            source,
        )
        self._position, self._cluster, self._node, self._conditions = position, cluster, node, conditions
        self._start_id = source.last_id  # A new destination starts after this ID.
        # The newest notice that the agent's previous run could have delivered.
        self._newest_id_at_start = max((entry.id for entry in source.all()), default=0)
        self._wake = asyncio.Event()
        self._processed_id = self._saved_id = (
            0  # the last ID that was processed, and the last that was saved to disk
        )
        self._unknown_before = 0  # If not 0, it is unknown which notices with lower IDs were delivered.
        self._save_failing = False
        self._failing_since: float | None = None

    def wake(self) -> None:
        """Signal that the notice log has new entries."""
        self._wake.set()

    async def run(self) -> None:
        """Deliver the backlog and then each new notice, until cancelled."""
        await self._retry_until_success(self._load_position)
        await self._destination.warm_up()
        while True:
            self._wake.clear()
            await self._retry_until_success(self._send_all)
            # A changed filter can empty the backlog without a delivery.
            self._conditions.clear(
                Kind.DESTINATION_FAILED, self._name, message("destination-changed", name=self._name)
            )
            await self._wake.wait()

    async def _retry_until_success(self, work: Callable[[], Awaitable[bool]]) -> None:
        failures, known_id = 0, self._source.last_id
        while not await work():
            failures += 1
            remaining_s = retry_delay_s(failures)
            while remaining_s > 0:
                await asyncio.sleep(min(remaining_s, URGENT_RETRY_S))
                remaining_s = 0 if self._has_urgent_after(known_id) else remaining_s - URGENT_RETRY_S
                known_id = self._source.last_id

    def _has_urgent_after(self, known_id: int) -> bool:
        """Return whether the log has an alarm or an incident for this destination after `known_id`."""
        return self._source.last_id > known_id and any(
            pending is not None and (pending.severity == Severity.ALARM.value or pending.incident_id)
            for _, pending in self._messages_after(tuple(self._source.all()), known_id)
        )

    async def _load_position(self) -> bool:
        """Load the saved delivery position. Return False if it cannot be read and the call should be retried.

        A destination without a saved position starts with the next new notice.
        """
        try:
            saved = await self._position.read()
        except CorruptPositionError as error:
            _log.warning("%s", error)
            saved, self._unknown_before = None, self._start_id + 1
        except OSError as error:
            _log.warning(
                "cannot read which notice was last sent to the notification destination %s from %s: %s",
                self._name,
                self._position.path,
                error.strerror,
            )
            return False
        # IDs jump when the agent restarts. A destination that was up to date skips the gap, which is empty.
        self._processed_id = self._start_id if saved is None or saved >= self._newest_id_at_start else saved
        if saved != self._processed_id:
            await self._save_position()
        else:
            self._saved_id = saved
        return True

    async def _send_all(self) -> bool:
        """Send all pending notices in order. Return False as soon as a delivery fails, and otherwise True."""
        if self._may_be_clone():
            return await self._send_clone_alarm()
        for sent_id, pending in self._pending():
            if pending is not None and not 0 < sent_id == self._clone_alarm_id:
                if not await self._try_send(pending):
                    return False
                self._unknown_before = 0
            self._processed_id = sent_id
            if pending is not None or self._processed_id - self._saved_id >= SAVE_INTERVAL_IDS:
                await self._save_position()
        return True

    async def _send_clone_alarm(self) -> bool:
        """Send only the alarm that this host may be a clone. The other notices wait until that is refuted."""
        alarms = [
            item for item in self._source.all() if dict(item.notice.phrase or {}).get("id") == "not-addressed"
        ]
        if not alarms or alarms[-1].id <= max(self._processed_id, self._clone_alarm_id):
            return True
        if (pending := self._select(alarms[-1], ())) is not None and not await self._try_send(pending):
            return False
        self._clone_alarm_id = alarms[-1].id
        return True

    def _pending(self) -> Iterator[tuple[int, NoticeMessage | None]]:
        """Yield (ID, message) for each notice after the current position. The message is None if it is
        filtered out.

        If notices were dropped from the log or the position was lost, first yield a message that reports
        this.
        """
        entries = tuple(self._source.all())
        if self._unknown_before:
            text = message("notices-unknown", before=self._unknown_before)
            yield (
                self._processed_id,
                dropped_message(self._node, self._cluster, self._processed_id, text, language=self._language),
            )
        elif entries and entries[0].id > self._processed_id + 1:
            last = entries[0].id - 1
            text = message(
                "notices-dropped", count=last - self._processed_id, first=self._processed_id + 1, last=last
            )
            yield last, dropped_message(self._node, self._cluster, last, text, language=self._language)
        yield from self._messages_after(entries, self._processed_id)

    def _messages_after(
        self, entries: Sequence[NoticeLogEntry], last_id: int
    ) -> Iterator[tuple[int, NoticeMessage | None]]:
        for index in range(bisect_right(entries, last_id, key=lambda item: item.id), len(entries)):
            earlier = (entries[before].notice for before in reversed(range(index)))
            yield entries[index].id, self._select(entries[index], earlier)

    def _select(self, entry: NoticeLogEntry, earlier: Iterable[Notice]) -> NoticeMessage | None:
        """Return the message for `entry`, or None if the filters reject it, also as a failover."""
        if self._notice_filter(entry.notice):
            return self._build_message(entry)
        failover = as_failover(entry.notice, entry.node, earlier)
        if failover is None or not self._notice_filter(failover):
            return None
        return self._build_message(entry, shown_as=failover)

    async def _try_send(self, message: NoticeMessage) -> bool:
        try:
            await self._destination.send(message)
        except NotSentError as error:
            self._record_failure(str(error), error.output)
            return False
        except Exception as error:  # noqa: BLE001 (a bug in a notification must never stop the agent)
            _log.exception("internal error in Kagemusha while sending to the destination %s", self._name)
            self._record_failure(f"internal error in the agent: {type(error).__name__}")
            return False
        self._record_success()
        return True

    def _record_failure(self, reason: str, output: str = "") -> None:
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
            _log.warning(
                "cannot deliver notices to the destination %s, will retry: %s",
                self._name,
                mark_output(reason, output),
            )
        elif now - self._failing_since >= REPORT_FAILURE_AFTER_S:
            text = attach_output(message("destination-fails", name=self._name, why=reason), output)
            self._conditions.set(Kind.DESTINATION_FAILED, self._name, text)

    def _record_success(self) -> None:
        if self._failing_since is not None:
            _log.info("the destination %s accepts notices again", self._name)
        self._conditions.clear(
            Kind.DESTINATION_FAILED, self._name, message("destination-works", name=self._name)
        )
        self._failing_since = None

    async def _save_position(self) -> None:
        """Save the delivery position. If that fails, notices sent since the last save are repeated after a
        restart.
        """
        try:
            await _finish_despite_cancellation(self._position.write(self._processed_id))
        except OSError as error:
            if not self._save_failing:
                _log.warning(
                    "cannot save the notification position to %s: %s", self._position.path, error.strerror
                )
            self._save_failing = True
        else:
            self._save_failing, self._saved_id = False, self._processed_id


async def _finish_despite_cancellation(write: Coroutine[None, None, None]) -> None:
    """Await a write of the delivery position, and let it finish even if the caller is cancelled.

    An unsaved position would cause duplicate deliveries. The write has its own timeout, so the wait is
    bounded.
    """
    writing = asyncio.ensure_future(write)
    try:
        await shielded(writing)
    except asyncio.CancelledError:
        await asyncio.wait([writing])
        if not writing.cancelled() and (error := writing.exception()) is not None:
            _log.warning("cannot save a notification position: %s", error)
        raise


def retry_delay_s(failures: int) -> float:
    """Return the retry delay in seconds after consecutive `failures`, using exponential backoff with
    jitter.
    """
    max_delay_s = min(2.0 ** min(failures - 1, 20), MAX_RETRY_DELAY_S)
    return max_delay_s * random.uniform(0.5, 1.0)  # noqa: S311 (jitter)
