"""What waits for an operator's word: the open questions of all nodes, in one list that any node shows.

Keeps: a question is in the list for as long as its reason; its own node takes the answer, and takes one.
"""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import msgspec

from agent.comm.rpc import EMPTY, Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Confirm
from agent.core.phrases import say
from agent.runtime.context import ServiceContext
from agent.runtime.result import RESULT, Result

LISTED_WITHIN_S, ANSWERED_WITHIN_S = 2.0, 6.0


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """One question to operators."""

    number: int  # the same on every node; another question has another one
    node: str  # which asks
    question: str
    default: bool | None = None  # the answer when nobody gives one until …
    default_time: float | None = None
    confirms: str | None = None  # the hierarchy, where it is `confirm_failover` that asks


class Given(msgspec.Struct, frozen=True, kw_only=True):
    """An answer, on its way to the node that asked."""

    number: int
    accept: bool
    user: str = ""


LIST = Method("tasks", EMPTY, json_of(list[Task]), LISTED_WITHIN_S)
ANSWER = Method("task-answer", json_of(Given), RESULT, ANSWERED_WITHIN_S)


class Open(NamedTuple):
    """A question of this node, and what an answer does."""

    task: Task
    take: Callable[[bool], Awaitable[Result]]


def number_of(*key: str | int | tuple[str, str] | None) -> int:
    """Derive a task's four-digit number from its key, because no node could count tasks for all nodes.

    A task keeps its number across an upgrade, so the hashed text must never change. A pair in the key is the
    name and node of a health policy's subject.
    """
    parts = (
        f"PolicySubject(name={part[0]!r}, node={part[1]!r})" if isinstance(part, tuple) else repr(part)
        for part in key
    )
    return 1_000 + zlib.crc32(f"({', '.join(parts)})".encode()) % 9_000


class Tasks:
    """Of one agent; `sources` tell its own questions."""

    def __init__(self, context: ServiceContext, *sources: Callable[[], Iterable[Open]]) -> None:
        self._context, self._sources = context, (self._confirmations, *sources)
        context.rpc.register(LIST, self._list)
        context.rpc.register(ANSWER, self._take)

    async def all(self) -> tuple[list[Task], dict[str, str]]:
        """Those of every node; and why there may be more, by node."""
        replies, failures = await self._context.rpc.call_all(self._context.peers, LIST, None)
        silent = {str(peer): str(failure) for peer, failure in failures.items()}
        others = [task for tasks in replies.values() for task in tasks]
        return [*(each.task for each in self._here()), *others], silent

    async def answer(self, number: int, *, accept: bool, user: str = "") -> Result:
        """Tell the node that asked what `user` says."""
        tasks, silent = await self.all()
        found = [each for each in tasks if each.number == number]
        if not found:
            unsure = [say("node-unavailable", node=node, why=why) for node, why in silent.items()]
            gone = say("task-unknown", number=number)
            return Result.rejected(say("clauses", clauses=[gone, *unsure]))
        node, given = NodeId(found[0].node), Given(number=number, accept=accept, user=user)
        if node == self._context.me:
            return await self._take(given)
        try:
            return await self._context.rpc.call(node, ANSWER, given)
        except PeerUnavailableError as silence:
            return Result.rejected(say("task-node-unavailable", node=node, why=str(silence)))

    async def _list(self, _request: None) -> list[Task]:
        return [each.task for each in self._here()]

    async def _take(self, given: Given) -> Result:
        """Nothing else happens between the look and the answer, so that a second one finds no question."""
        asked = next((each for each in self._here() if each.task.number == given.number), None)
        if asked is None:
            return Result.rejected(say("task-answered", number=given.number))
        result = await asked.take(given.accept)
        what = f"{'accept' if given.accept else 'deny'} {given.number}"
        by = say("asked-by", what=what, user=given.user or say("an-operator"))
        self._context.emit(Kind.COMMAND, Severity.INFO, say("about", what=by, why=result.message))
        return result

    def _here(self) -> list[Open]:
        return [each for source in self._sources for each in source()]

    def _confirmations(self) -> Iterator[Open]:
        """`confirm_failover`: shall this node take over what a lost one ran?"""
        me = self._context.me
        for name, question in self._context.cluster.pending_confirmations().items():
            asked, left_ms = question.asked, question.until - self._context.clock.boottime_ms()
            task = Task(
                number=number_of(me, name, asked.owner, asked.since),
                node=me,
                question=f"{asked.owner} is lost. Shall {me} take {name} over?",
                default=question.default,
                default_time=self._context.clock.time() + left_ms / 1_000,
                confirms=name,
            )
            yield Open(task, partial(self._confirm, name))

    async def _confirm(self, name: HierarchyId, accept: bool) -> Result:
        answer = await self._context.submit(Confirm(hierarchy=name, take=accept))
        return Result.from_answer(answer.accepted, answer.text)
