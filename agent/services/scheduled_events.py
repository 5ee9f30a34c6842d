"""What AWS announces of this machine: a question to operators, or a planned move where the file says so.

Keeps: nothing moves unless an operator or the file wants it; who answered once isn't asked again, also by the
agent's next life. The move itself is the node's maintenance: see `agent.core.policy.maintenance`.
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
BEFORE_S = 900.0  # what runs here moves so long before
AFTER_S = 3_600.0  # the node takes nothing over for so long after, unless AWS says before that it is done
DOES = {  # by AWS's code; the text of each is `aws-…` in agent/i18n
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
    """Of one agent."""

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
        self._answers: dict[str, bool | None] = {}  # by id; None: people were told, and nobody has answered
        self._begun = set[str]()  # what maintenance was begun for: an operator may have ended that since
        self._trouble = ""

    async def run(self) -> None:
        """Look now and then, where the file asks for it."""
        if self._context.config.aws.announcements is None:
            return
        await self.remember()
        while True:
            await self.look(self._context.clock.time())
            await asyncio.sleep(LOOK_EVERY_S)

    async def remember(self) -> None:
        """What an earlier life of this agent was answered."""
        try:
            kept = await self._disk.do(self._file.read_bytes)
            self._answers = msgspec.json.decode(kept, type=dict[str, bool | None])
        except (OSError, msgspec.MsgspecError):
            self._answers = {}  # people are asked again

    async def look(self, now: float) -> None:
        """Ask once, and do what is due."""
        try:
            self._known = await self._metadata.do(self._read)
        except (AwsError, TimeoutError) as error:
            if not self._trouble:
                _log.warning("what AWS announces for this machine can't be read: %s", error)
            self._trouble = str(error) or "no answer"
            return
        self._trouble = ""
        for each in self._known:
            if each.id not in self._answers:
                await self._tell(each)
        await self._move(now)

    def open(self) -> Iterator[Open]:
        """The questions that wait for an answer."""
        for each in self._known:
            if self._answers.get(each.id, False) is None:
                me = self._context.me
                question = f"{in_english(self._what(each))}. Move its services to other nodes 15 min earlier?"
                yield Open(
                    Task(number=number_of(me, each.id), node=me, question=question),
                    partial(self._answer, each),
                )

    async def _tell(self, each: Announcement) -> None:
        asks = self._context.config.aws.announcements == "ask"
        number = number_of(self._context.me, each.id)
        what = self._what(each)
        text = say("announced-ask", what=what, number=number) if asks else say("announced-move", what=what)
        severity = Severity.ALARM if asks else Severity.WARNING
        self._context.emit(Kind.ANNOUNCED, severity, text)
        await self._keep(each, None if asks else True)

    async def _answer(self, each: Announcement, accept: bool) -> Result:
        await self._keep(each, accept)
        if not accept:
            return Result.done(say("keeps-services", node=self._context.me))
        await self._move(self._context.clock.time())
        says = say("moves-services", node=self._context.me, when=_clock(each.begins - BEFORE_S))
        return Result.done(says)

    async def _keep(self, each: Announcement, answer: bool | None) -> None:
        known = {other.id for other in self._known}
        self._answers = {id_: said for id_, said in self._answers.items() if id_ in known} | {each.id: answer}
        content = msgspec.json.encode(self._answers)
        try:
            await self._disk.do(lambda: replace_file(self._file, content))
        except OSError as error:
            _log.warning("%s can't be written, so people may be asked again: %s", self._file, error.strerror)

    async def _move(self, now: float) -> None:
        """Begin maintenance when it is time, and end what was begun for that once AWS is done."""
        me = self._context.me
        due = [each for each in self._known if self._answers.get(each.id) and now >= each.begins - BEFORE_S]
        word = self._context.cluster.node_maintenance(me)
        now_ms = round(now * 1_000)
        if word is None and not self._begun.issuperset(each.id for each in due):
            self._begun.update(each.id for each in due)
            until_ms = round((max(each.ends for each in due) + AFTER_S) * 1_000)
            begun = Maintenance(
                node=me,
                since_ms=now_ms,
                until_ms=max(until_ms, now_ms + 1),
                why=f"{due[0].code} announced by AWS",
                moves=True,
                announced=True,
            )
            await self._context.submit(Maintain(word=begun))
        elif not due and word is not None and word.announced:
            await self._context.submit(Maintain(word=Maintenance(node=me, since_ms=now_ms, until_ms=0)))

    def _what(self, each: Announcement) -> Phrase:
        node, when = self._context.me, _clock(each.begins)
        if each.code in DOES:
            return say(f"aws-{DOES[each.code]}", node=node, when=when)
        return say("aws-announces", code=each.code, node=node, when=when)


def _clock(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
