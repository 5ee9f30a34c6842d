"""Agents ask each other what people want to know and no decision needs: the core hears none of it.

Keeps: every question has an end; one that is lost on its way, or whose answer is, is asked again within that
time, and worked on once; of one peer's questions only a few are worked on at a time; bad input from a peer
costs that question alone.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable

import msgspec

from agent.comm.comm import Comm
from agent.core.ids import NodeId
from agent.core.messages import Aside, Question, Told

LOOK_EVERY_S = 1.0  # whether a peer that is to answer is still heard
MOST_AT_ONCE = 8  # questions of one peer
TRIES = 3  # at least, spread over the time that a question has
AGAIN_S = 4.0  # what may be lost is said again after that, however long the answer may take

Teller = Callable[[bytes], Awaitable[bytes]]  # raises msgspec.MsgspecError for what it can't read


class Silent(Exception):
    """A peer didn't answer; its text says why."""


class Colleagues:
    """The agents of the other nodes."""

    def __init__(self, comm: Comm, report_failure: Callable[[str, Exception], object]) -> None:
        """`report_failure` receives the name of a handler and the exception that it raised."""
        self._comm, self._report_failure = comm, report_failure
        self._tellers: dict[str, Teller] = {}
        self._open: dict[int, tuple[NodeId, asyncio.Future[bytes | None]]] = {}
        self._number = secrets.randbits(32)  # an answer to an earlier life of this agent fits no question
        # By its number, what each peer was told last; None while that is worked on.
        self._told = defaultdict[NodeId, dict[int, Told | None]](dict)
        self._tasks: asyncio.TaskGroup | None = None

    def answer(self, topic: str, teller: Teller) -> None:
        """Have questions of this topic answered by `teller`."""
        self._tellers[topic] = teller

    async def run(self) -> None:
        """Answer the others until cancelled."""
        self._comm.on_aside = self._heard
        async with asyncio.TaskGroup() as group:
            self._tasks = group
            await asyncio.Event().wait()

    def why_silent(self, peer: NodeId) -> str:
        """Why the peer can't be asked; empty if it can."""
        return self._comm.why_no_aside(peer)

    async def ask(self, peer: NodeId, topic: str, body: bytes, within_s: float) -> bytes:
        """What the peer answers; raises Silent."""
        if why := self.why_silent(peer):
            raise Silent(why)
        self._number += 1
        number, told = self._number, asyncio.Future[bytes | None]()
        self._open[number] = peer, told
        try:
            async with asyncio.timeout(within_s):
                while not told.done():
                    self._comm.say_aside(peer, Question(number=number, topic=topic, body=body))
                    await self._wait(peer, told, min(within_s / TRIES, AGAIN_S))
                answer = told.result()
        except TimeoutError:
            raise Silent(f"no answer within {within_s:g} s") from None
        finally:
            del self._open[number]
        if answer is None:
            raise Silent("its agent can't answer this: it has just started, or is another version")
        return answer

    async def _wait(self, peer: NodeId, told: asyncio.Future[bytes | None], for_s: float) -> None:
        """Return when it has answered, or that time is over; raises Silent if it dies meanwhile."""
        until = time.monotonic() + for_s
        while not told.done() and (left_s := until - time.monotonic()) > 0:
            await asyncio.wait((told,), timeout=min(LOOK_EVERY_S, left_s))
            if not told.done() and (why := self.why_silent(peer)):
                raise Silent(why)

    def _heard(self, sender: NodeId, aside: Aside) -> None:
        if isinstance(aside, Question):
            self._asked(sender, aside)
            return
        peer, told = self._open.get(aside.number, (None, None))
        if told is not None and peer == sender and not told.done():
            told.set_result(aside.body)

    def _asked(self, sender: NodeId, question: Question) -> None:
        known = self._told[sender]
        if question.number in known:
            if (told := known[question.number]) is not None:  # it was lost
                self._comm.say_aside(sender, told)
        elif self._tasks is not None and list(known.values()).count(None) < MOST_AT_ONCE:
            known[question.number] = None
            self._tasks.create_task(self._tell(sender, question), name=f"tell {sender} {question.topic}")

    async def _tell(self, sender: NodeId, question: Question) -> None:
        known, body = self._told[sender], None
        try:
            if (teller := self._tellers.get(question.topic)) is not None:
                body = await teller(question.body)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            pass
        except Exception as error:  # noqa: BLE001 (a defect in one handler must cost only this request)
            self._report_failure(f"rpc {question.topic}", error)
        known[question.number] = told = Told(number=question.number, body=body)
        for number in [each for each in known if known[each] is not None][:-MOST_AT_ONCE]:
            del known[number]
        self._comm.say_aside(sender, told)
