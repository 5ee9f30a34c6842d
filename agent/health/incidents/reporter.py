"""The task that feeds the incident tracker, stores its ledger and logs its announcements.

Invariants:
- An announcement is stored before it is logged, so that a power cut leaves no incident open forever. A
  failing disk delays an announcement by at most `DISK_TIMEOUT_S`.
- The task builds no report unless a destination receives incidents.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from heapq import merge
from typing import Protocol

import msgspec
from msgspec.structs import replace

from agent.api.reports import StatusReport
from agent.api.reports.evidence import Evidence
from agent.core.effects import Kind
from agent.health.conditions import ClusterConditions
from agent.health.health import active_balancers, compute_health
from agent.health.incidents.ledger import Ledger
from agent.health.incidents.observations import observe
from agent.health.incidents.tracker import IncidentTracker
from agent.health.verdict import with_verdicts
from agent.notify.incident import Announcement, read_announcement
from agent.runtime.context import ServiceContext
from agent.runtime.notice_replication import NoticeReplicator
from agent.storage.document_file import DocumentFile
from agent.storage.notice_log import DISK_TIMEOUT_S, NoticeLog
from agent.storage.stores import StoreKind

FILE = "incidents.json"  # Relative to the state directory.
BATCH_S = 0.25  # The events of this period are evaluated together, which limits the cost of a failover.
# The state is evaluated at each event, and every second for a while after it. A change that no event reports,
# such as a failed tracked check on a standby, is noticed at the longer intervals.
ACTIVE_S, ACTIVE_INTERVAL_S, UNWELL_INTERVAL_S, IDLE_INTERVAL_S = 15.0, 1.0, 2.0, 30.0
EVIDENCE_WAIT_S = 1.0  # A peer that does not respond delays a page by this much.

_log = logging.getLogger(__name__)


class EvidenceSource(Protocol):
    """A cache of the evidence for the health state."""

    async def get(
        self, status: StatusReport, *, max_age_s: float = 0.0, wait_s: float | None = None
    ) -> Evidence:
        """Return evidence that is younger than `max_age_s`. Wait for it for at most `wait_s`."""


class IncidentReporter:
    """The background task that announces incidents on a voter. Start it with `run`."""

    def __init__(
        self,
        context: ServiceContext,
        notices: NoticeLog,
        history: NoticeReplicator,
        *,
        get_status: Callable[[], StatusReport],
        evidence: EvidenceSource,
        conditions: ClusterConditions,
        same_boot: bool,
    ) -> None:
        self._same_boot = same_boot
        self._context, self._notices, self._history = context, notices, history
        self._get_status = get_status
        self._evidence_source = evidence
        self._conditions = conditions
        self._ledger = Ledger()  # Without a stored ledger, the tracker fills this one from the event log.
        self._file = DocumentFile(
            StoreKind.INCIDENTS,
            context.state_dir / FILE,
            Ledger,
            merge=self._adopt_stored,
            # The tracker modifies the ledger in place, so only its encoded form is a snapshot.
            snapshot=lambda: msgspec.Raw(msgspec.json.encode(self._ledger, order="deterministic")),
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._is_disk_failing = False
        self._last_ids: dict[str, int] = {}  # the last event of each node that the tracker has read
        # Failures before this Unix time are history. A cold start may be over before this task begins.
        self._start_time = next(
            (event.time for event in notices.all() if event.id >= notices.first_id), context.clock.time()
        )

    async def run(self) -> None:
        """Announce incidents for as long as any destination receives them, until cancelled."""
        while True:
            while self._is_wanted():
                await self._track()
            await self._wait(None)
            self._start_time = self._context.clock.time()

    def _is_wanted(self) -> bool:
        return any(Kind.INCIDENT in setup.table.notices for setup in self._context.config.notify)

    async def _track(self) -> None:
        """Announce incidents until they are no longer wanted, or the stored ledger arrives late."""
        await self._file.load()
        clock = self._context.clock
        ledger = self._ledger
        self._repeat_lost(ledger)
        self._last_ids = {}
        tracker = IncidentTracker(ledger, self._get_status(), self._start_time, same_boot=self._same_boot)
        active_until = clock.monotonic() + ACTIVE_S
        while self._is_wanted() and ledger is self._ledger:
            await self._update(tracker)
            if due := tracker.due():
                evidence = None if all(item.resolved for item in due) else await self._collect_evidence()
                await self._history.refresh()  # A peer may have made the announcement a moment ago.
                await self._update(tracker, evidence)
            announcements = tracker.due()
            for announcement in announcements:
                tracker.enter(self._context.me, announcement)
            await self._save()
            for announcement in announcements:
                self._log(announcement)
            interval_s = IDLE_INTERVAL_S if tracker.is_quiet else UNWELL_INTERVAL_S
            if await self._wait(ACTIVE_INTERVAL_S if clock.monotonic() < active_until else interval_s):
                active_until = clock.monotonic() + ACTIVE_S

    async def _wait(self, timeout_s: float | None) -> bool:
        """Wait for a new event of any node, and return False if there is none within `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._history.changed.wait()
            await asyncio.sleep(BATCH_S)
            self._history.changed.clear()
            return True
        return False

    async def _collect_evidence(self) -> Evidence:
        """Return the evidence for the causes, as far as it arrives within `EVIDENCE_WAIT_S`."""
        status = self._get_status()
        return await self._evidence_source.get(status, max_age_s=BATCH_S, wait_s=EVIDENCE_WAIT_S)

    async def _update(self, tracker: IncidentTracker, for_causes: Evidence | None = None) -> None:
        """Pass the current state to the tracker. With `for_causes`, it includes `health.causes`."""
        status, evidence = self._get_status(), Evidence()
        if status.pools or any(active_balancers(status)):
            evidence = await self._evidence_source.get(status, max_age_s=ACTIVE_INTERVAL_S)
            status = self._get_status()
        conditions = evidence.conditions
        if tracker.awaits_resolution and not conditions:
            conditions, _ = await self._conditions.collect()
            status = self._get_status()
        if for_causes is not None:
            status = replace(status, health=compute_health(with_verdicts(status), for_causes))
        logs = self._history.notices_by_node(self._last_ids)
        self._last_ids |= {node: log[-1].id for node, log in logs.items()}
        events = merge(*logs.values(), key=lambda event: event.time)
        now = self._context.clock.monotonic()
        tracker.update(status, observe(status, evidence, conditions), events, now, conditions=conditions)

    def _repeat_lost(self, ledger: Ledger) -> None:
        """Log the stored announcements of this node again that a crash has cut off the event log."""
        earlier = [event for event in self._notices.all() if event.id < self._notices.first_id]
        oldest_ms = earlier[0].time * 1_000 if earlier else -math.inf
        found = (read_announcement(event.notice) for event in self._notices.all())
        logged = {(item.subject, item.number, item.resolved) for item in found if item is not None}
        for incidents in ledger.incidents.values():
            for own in filter(None, (incident.get(self._context.me) for incident in incidents)):
                if own.time_ms >= oldest_ms and (own.subject, own.number, own.resolved) not in logged:
                    self._log(own)

    def _log(self, announcement: Announcement) -> None:
        notice = announcement.to_notice(self._context.clock.boottime_ms())
        self._notices.add(notice, separates_output=announcement.separates_output)

    def _adopt_stored(self, stored: Ledger) -> None:
        """Continue with the stored ledger. The tracker adds the later announcements from the event log."""
        self._ledger = stored

    async def _save(self) -> None:
        try:
            await self._file.save()
        except OSError as error:
            if not self._is_disk_failing:
                _log.warning("Cannot store the open incidents in %s: %s", self._file.path, error)
            self._is_disk_failing = True
        else:
            self._is_disk_failing = False
