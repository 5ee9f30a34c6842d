"""Moves services off this node before an EC2 scheduled event, such as a reboot or a Spot interruption.

Depending on `aws.announcements`, the move is automatic or needs an operator's approval. It is carried out by
putting the node into maintenance; see `agent.core.policy.planned.maintenance`.

Invariants:
- Services move only if an operator approves or the configuration requests automatic moves.
- An operator's decision is saved, so it is not requested again, even after the agent restarts.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial

from agent.aws.errors import AwsError
from agent.aws.scheduled_events import Announcement, read_announcements
from agent.core.effects import Kind, Severity
from agent.core.messages import Maintain, Maintenance
from agent.core.text.phrases import Phrase, message
from agent.i18n import in_english
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.runtime.approvals import PendingTask, Task, task_number
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind
from agent.system.blocking import BlockingRunner

POLL_INTERVAL_S = 30.0
METADATA_TIMEOUT_S, DISK_TIMEOUT_S = 5.0, 5.0
LEAD_TIME_S = 900.0  # Services move this long before the event starts.
LAST_CHANCE_S = 150.0  # From this long before the event, services move even to a node that is not ready.
# Maintenance lasts this long after the event ends, unless AWS reports its completion earlier.
GRACE_PERIOD_S = 3_600.0
MESSAGE_SUFFIXES = {  # Maps an AWS event code to the suffix of its message ID `aws-…` in agent/i18n.
    "instance-reboot": "reboots",
    "system-reboot": "reboots-host",
    "system-maintenance": "works-on-host",
    "instance-retirement": "retires",
    "instance-stop": "stops",
    "spot-terminate": "takes-back",
    "spot-stop": "stops",
    "spot-hibernate": "hibernates",
}

_log = logging.getLogger(__name__)


class ScheduledEventMonitor:
    """Polls instance metadata for EC2 scheduled events, and starts node maintenance before them."""

    def __init__(
        self,
        context: ServiceContext,
        read: Callable[[], tuple[Announcement, ...]] = read_announcements,
        *,
        moves: PlannedMoves,
        host_event_due: asyncio.Event,
    ) -> None:
        self._moves = moves
        self._host_event_due = host_event_due  # See `MoveTargets`.
        self._context, self._read = context, read
        self._metadata = BlockingRunner("the metadata service", timeout_s=METADATA_TIMEOUT_S, max_pending=1)
        self._file = DocumentFile(
            StoreKind.ANNOUNCEMENTS,
            context.state_dir / "announcements.json",
            dict[str, bool | None],
            merge=self._merge_stored,
            snapshot=lambda: self._decisions,
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._events: tuple[Announcement, ...] = ()
        # The decision for each event ID. None means that the event was reported and awaits a decision.
        self._decisions: dict[str, bool | None] = {}
        # Events for which maintenance was started. It is not started again if an operator ends it.
        self._maintenance_started = set[str]()
        self._last_error = ""

    async def run(self) -> None:
        """Poll for scheduled events until cancelled. Return immediately if `aws.announcements` is not set."""
        if self._context.config.aws.announcements is None:
            return
        await self.load_decisions()
        while True:
            await self.poll(self._context.clock.time())
            await asyncio.sleep(POLL_INTERVAL_S)

    async def load_decisions(self) -> None:
        """Load the decisions on scheduled events that a previous run of the agent saved."""
        await self._file.load()  # Without the file, approval is requested again.

    def _merge_stored(self, stored: dict[str, bool | None]) -> None:
        decided = {id_: decision for id_, decision in self._decisions.items() if decision is not None}
        self._decisions = {**self._decisions, **stored, **decided}

    async def poll(self, now: float) -> None:
        """Fetch the scheduled events once, report new ones, and start or end node maintenance as needed."""
        try:
            self._events = await self._metadata.run(self._read)
        except (AwsError, TimeoutError) as error:
            if not self._last_error:
                _log.warning("Cannot read this instance's scheduled events from AWS: %s", error)
            self._last_error = str(error) or "no response"
            if not self._due_events(now):  # A move for a known event does not wait for the metadata service.
                return
        else:
            self._last_error = ""
        for event in self._events:
            if event.id not in self._decisions:
                await self._report(event)
        if any(now >= event.begins - LAST_CHANCE_S for event in self._due_events(now)):
            self._host_event_due.set()  # An operator's maintenance may be waiting for its target.
        else:
            self._host_event_due.clear()
        if not await self._postpone_move(now):
            await self._update_maintenance(now)

    def _due_events(self, now: float) -> list[Announcement]:
        return [
            event
            for event in self._events
            if self._decisions.get(event.id) and now >= event.begins - LEAD_TIME_S
        ]

    async def _postpone_move(self, now: float) -> bool:
        """Return whether a due move should wait because its target fails a check, and warn once."""
        starts = [
            event.begins for event in self._due_events(now) if event.id not in self._maintenance_started
        ]
        has_time = now < min(starts, default=now) - LAST_CHANCE_S
        move = PlannedMove(node=self._context.me, force=not has_time)
        problem = (await self._moves.check(MoveCause.SCHEDULED_EVENT, move)).reason if starts else ""
        if problem:
            self._context.conditions.set(Kind.ANNOUNCED, "move", message("announced-postponed", why=problem))
        else:
            self._context.conditions.clear(Kind.ANNOUNCED, "move")
        return bool(problem)

    def pending_tasks(self) -> Iterator[PendingTask]:
        """Yield an approval task for each scheduled event on which no operator has decided yet."""
        for event in self._events:
            if self._decisions.get(event.id, False) is None:
                me = self._context.me
                question = (
                    f"{in_english(self._describe(event))}. "
                    "Move the node's services to other nodes 15 minutes before the event?"
                )
                yield PendingTask(
                    Task(number=task_number(me, event.id), node=me, question=question),
                    partial(self._apply_decision, event),
                )

    async def _report(self, event: Announcement) -> None:
        """Emit a notice about a new scheduled event, and record it as approved or as awaiting a decision."""
        needs_approval = self._context.config.aws.announcements == "ask"
        number = task_number(self._context.me, event.id)
        description = self._describe(event)
        text = (
            message("announced-ask", what=description, number=number)
            if needs_approval
            else message("announced-move", what=description)
        )
        severity = Severity.ALARM if needs_approval else Severity.WARNING
        self._context.emit(Kind.ANNOUNCED, severity, text)
        await self._save_decision(event, None if needs_approval else True)

    async def _apply_decision(self, event: Announcement, accept: bool) -> Result:
        await self._save_decision(event, accept)
        if not accept:
            return Result.done(message("keeps-services", node=self._context.me))
        await self._update_maintenance(self._context.clock.time())
        text = message("moves-services", node=self._context.me, when=_format_time(event.begins - LEAD_TIME_S))
        return Result.done(text)

    async def _save_decision(self, event: Announcement, decision: bool | None) -> None:
        """Save the decision on a scheduled event, and drop the decisions on events that no longer exist."""
        known = {other.id for other in self._events}
        self._decisions = {id_: saved for id_, saved in self._decisions.items() if id_ in known} | {
            event.id: decision
        }
        try:
            await self._file.save()
        except OSError as error:
            _log.warning(
                "Cannot write %s, so AWS scheduled events may need approval again after a restart: %s",
                self._file.path,
                error.strerror,
            )

    async def _update_maintenance(self, now: float) -> None:
        """Start node maintenance when an approved event is due, and end it once AWS drops the event."""
        me = self._context.me
        due = self._due_events(now)
        current = self._context.cluster.node_maintenance(me)
        now_ms = round(now * 1_000)
        if current is None and not self._maintenance_started.issuperset(event.id for event in due):
            self._maintenance_started.update(event.id for event in due)
            until_ms = round((max(event.ends for event in due) + GRACE_PERIOD_S) * 1_000)
            maintenance = Maintenance(
                node=me,
                since_ms=now_ms,
                until_ms=max(until_ms, now_ms + 1),
                why=f"{due[0].code} announced by AWS",
                moves=True,
                announced=True,
            )
            await self._context.submit(Maintain(word=maintenance))
        elif not due and current is not None and current.announced:
            await self._context.submit(Maintain(word=Maintenance(node=me, since_ms=now_ms, until_ms=0)))

    def _describe(self, event: Announcement) -> Phrase:
        node, when = self._context.me, _format_time(event.begins)
        if event.code in MESSAGE_SUFFIXES:
            return message(f"aws-{MESSAGE_SUFFIXES[event.code]}", node=node, when=when)
        return message("aws-announces", code=event.code, node=node, when=when)


def _format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
