"""Moves services off this node before an EC2 scheduled event, such as a reboot or a Spot interruption.

Depending on `aws.announcements`, the move is automatic or needs an operator's approval. It is carried out by
putting the node into maintenance; see `agent.core.policy.maintenance`.

Invariants:
- Services move only if an operator approves or the configuration requests automatic moves.
- An operator's decision is saved, so it is not requested again, even after the agent restarts.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from agent.aws.errors import AwsError
from agent.aws.scheduled_events import Announcement, read_announcements
from agent.core.effects import Kind, Severity
from agent.core.messages import Maintain, Maintenance
from agent.core.phrases import Phrase, say
from agent.i18n import in_english
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.services.approvals import Open, Task, number_of
from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking, Disk

LOOK_EVERY_S = 30.0
ASK_LIMIT_S, DISK_LIMIT_S = 5.0, 5.0
BEFORE_S = 900.0  # Services move this long before the event starts.
# Maintenance lasts this long after the event ends, unless AWS reports its completion earlier.
AFTER_S = 3_600.0
DOES = {  # Maps an AWS event code to the suffix of its message ID `aws-…` in agent/i18n.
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


class Announcements:
    """Polls instance metadata for EC2 scheduled events, and starts node maintenance before them."""

    def __init__(
        self,
        context: ServiceContext,
        read: Callable[[], tuple[Announcement, ...]] = read_announcements,
    ) -> None:
        self._context, self._read = context, read
        self._metadata, self._disk = (
            Blocking("the metadata service", limit_s=ASK_LIMIT_S, most=1),
            Disk(DISK_LIMIT_S),
        )
        self._file = context.state_dir / "announcements.json"
        self._known: tuple[Announcement, ...] = ()
        # The decision for each event ID. None means that the event was reported and awaits a decision.
        self._answers: dict[str, bool | None] = {}
        # Events for which maintenance was started. It is not started again if an operator ends it.
        self._begun = set[str]()
        self._trouble = ""

    async def run(self) -> None:
        """Poll for scheduled events until cancelled. Return immediately if `aws.announcements` is not set."""
        if self._context.config.aws.announcements is None:
            return
        await self.remember()
        while True:
            await self.look(self._context.clock.time())
            await asyncio.sleep(LOOK_EVERY_S)

    async def remember(self) -> None:
        """Load the decisions on scheduled events that a previous run of the agent saved."""
        try:
            content = await self._disk.do(self._file.read_bytes)
            self._answers = msgspec.json.decode(content, type=dict[str, bool | None])
        except (OSError, msgspec.MsgspecError):
            self._answers = {}  # Approval is requested again.

    async def look(self, now: float) -> None:
        """Fetch the scheduled events once, report new ones, and start or end node maintenance as needed."""
        try:
            self._known = await self._metadata.do(self._read)
        except (AwsError, TimeoutError) as error:
            if not self._trouble:
                _log.warning("Cannot read this instance's scheduled events from AWS: %s", error)
            self._trouble = str(error) or "no response"
            return
        self._trouble = ""
        for event in self._known:
            if event.id not in self._answers:
                await self._tell(event)
        await self._move(now)

    def open(self) -> Iterator[Open]:
        """Yield an approval task for each scheduled event on which no operator has decided yet."""
        for event in self._known:
            if self._answers.get(event.id, False) is None:
                me = self._context.me
                question = (
                    f"{in_english(self._what(event))}. "
                    "Move its services to other nodes 15 minutes before that?"
                )
                yield Open(
                    Task(number=number_of(me, event.id), node=me, question=question),
                    partial(self._answer, event),
                )

    async def _tell(self, each: Announcement) -> None:
        """Emit a notice about a new scheduled event, and record it as approved or as awaiting a decision."""
        needs_approval = self._context.config.aws.announcements == "ask"
        number = number_of(self._context.me, each.id)
        description = self._what(each)
        text = (
            say("announced-ask", what=description, number=number)
            if needs_approval
            else say("announced-move", what=description)
        )
        severity = Severity.ALARM if needs_approval else Severity.WARNING
        self._context.emit(Kind.ANNOUNCED, severity, text)
        await self._keep(each, None if needs_approval else True)

    async def _answer(self, each: Announcement, accept: bool) -> Result:
        await self._keep(each, accept)
        if not accept:
            return Result.done(say("keeps-services", node=self._context.me))
        await self._move(self._context.clock.time())
        text = say("moves-services", node=self._context.me, when=_clock(each.begins - BEFORE_S))
        return Result.done(text)

    async def _keep(self, each: Announcement, answer: bool | None) -> None:
        """Save the decision on a scheduled event, and drop the decisions on events that no longer exist."""
        known = {other.id for other in self._known}
        self._answers = {id_: saved for id_, saved in self._answers.items() if id_ in known} | {
            each.id: answer
        }
        content = msgspec.json.encode(self._answers)
        try:
            await self._disk.do(lambda: replace_file(self._file, content))
        except OSError as error:
            _log.warning(
                "Cannot write %s, so AWS scheduled events may need approval again after a restart: %s",
                self._file,
                error.strerror,
            )

    async def _move(self, now: float) -> None:
        """Start node maintenance when an approved event is due, and end it once AWS drops the event."""
        me = self._context.me
        due = [
            event for event in self._known if self._answers.get(event.id) and now >= event.begins - BEFORE_S
        ]
        current = self._context.cluster.node_maintenance(me)
        now_ms = round(now * 1_000)
        if current is None and not self._begun.issuperset(event.id for event in due):
            self._begun.update(event.id for event in due)
            until_ms = round((max(event.ends for event in due) + AFTER_S) * 1_000)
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

    def _what(self, each: Announcement) -> Phrase:
        node, when = self._context.me, _clock(each.begins)
        if each.code in DOES:
            return say(f"aws-{DOES[each.code]}", node=node, when=when)
        return say("aws-announces", code=each.code, node=node, when=when)


def _clock(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
