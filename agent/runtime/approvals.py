"""Approval tasks: yes/no decisions that wait for an operator, which `kage tasks` lists on any node.

Invariants:
- A task is listed for as long as the condition that caused it holds.
- Only the node that created a task applies the operator's decision, and it applies at most one.
"""

import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import msgspec

from agent.comm.rpc import EMPTY, Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Confirm
from agent.core.text.phrases import message
from agent.runtime.context import ServiceContext
from agent.runtime.result import RESULT, Result

LIST_TIMEOUT_S, ANSWER_TIMEOUT_S = 2.0, 6.0


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A yes/no question that an operator answers with `kage accept` or `kage deny`."""

    number: int  # Identifies the task on every node. It is a hash; see `task_number`.
    node: str  # The node that created the task.
    question: str
    default: bool | None = None  # The decision that applies if no operator has answered by `default_time`.
    default_time: float | None = None
    confirms: str | None = None  # The hierarchy, if the task is a `confirm_failover` confirmation.


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's decision on an approval task, which is sent to the node that created the task."""

    number: int
    accept: bool
    user: str = ""


LIST = Method("tasks", EMPTY, json_of(list[Task]), LIST_TIMEOUT_S)
ANSWER = Method("task-answer", json_of(Decision), RESULT, ANSWER_TIMEOUT_S)


class PendingTask(NamedTuple):
    """An approval task of this node, with the callback that applies the operator's decision."""

    task: Task
    decide: Callable[[bool], Awaitable[Result]]


def task_number(*key: str | int | tuple[str, str] | None) -> int:
    """Hash an approval task's key to a four-digit number, because there is no cluster-wide counter.

    A task keeps its number across an upgrade, so the hashed text must never change. A pair in the key is the
    name and node of a health policy's subject.
    """
    parts = (
        f"PolicySubject(name={part[0]!r}, node={part[1]!r})" if isinstance(part, tuple) else repr(part)
        for part in key
    )
    return 1_000 + zlib.crc32(f"({', '.join(parts)})".encode()) % 9_000


class Approvals:
    """Lists the approval tasks of all nodes, and routes an operator's decision to the task's node.

    Each of the `sources` returns pending tasks of this node.
    """

    def __init__(self, context: ServiceContext, *sources: Callable[[], Iterable[PendingTask]]) -> None:
        self._context, self._sources = context, (self._confirmations, *sources)
        context.rpc.register(LIST, self._handle_list)
        context.rpc.register(ANSWER, self._apply_decision)

    async def collect(self) -> tuple[list[Task], dict[str, str]]:
        """Return the pending tasks of all nodes, and the error for each peer that could not be queried."""
        replies, failures = await self._context.rpc.call_all(self._context.peers, LIST, None)
        errors = {str(peer): str(failure) for peer, failure in failures.items()}
        others = [task for tasks in replies.values() for task in tasks]
        return [*(pending.task for pending in self._local_tasks()), *others], errors

    async def answer(self, number: int, *, accept: bool, user: str = "") -> Result:
        """Apply `user`'s decision to the task `number`, forwarding it to the node that created the task."""
        tasks, errors = await self.collect()
        found = [task for task in tasks if task.number == number]
        if not found:
            unreachable = [
                message("node-unavailable", node=node, why=reason) for node, reason in errors.items()
            ]
            not_found = message("task-unknown", number=number)
            return Result.rejected(message("clauses", clauses=[not_found, *unreachable]))
        node, decision = NodeId(found[0].node), Decision(number=number, accept=accept, user=user)
        if node == self._context.me:
            return await self._apply_decision(decision)
        try:
            return await self._context.rpc.call(node, ANSWER, decision)
        except PeerUnavailableError as error:
            return Result.rejected(message("task-node-unavailable", node=node, why=str(error)))

    async def _handle_list(self, _request: None) -> list[Task]:
        return [pending.task for pending in self._local_tasks()]

    async def _apply_decision(self, decision: Decision) -> Result:
        """Apply an operator's decision to one of this node's tasks, and emit a notice that records it.

        There is no await between the lookup and the callback, so a second decision finds the task gone.
        """
        pending = next(
            (candidate for candidate in self._local_tasks() if candidate.task.number == decision.number), None
        )
        if pending is None:
            return Result.rejected(message("task-answered", number=decision.number))
        result = await pending.decide(decision.accept)
        command = f"{'accept' if decision.accept else 'deny'} {decision.number}"
        attribution = message("asked-by", what=command, user=decision.user or message("an-operator"))
        self._context.emit(
            Kind.COMMAND, Severity.INFO, message("about", what=attribution, why=result.message)
        )
        return result

    def _local_tasks(self) -> list[PendingTask]:
        return [pending for source in self._sources for pending in source()]

    def _confirmations(self) -> Iterator[PendingTask]:
        """Yield a task for each takeover from a lost node that `confirm_failover` holds for approval."""
        me = self._context.me
        for name, confirmation in self._context.cluster.pending_confirmations().items():
            request, left_ms = confirmation.request, confirmation.until - self._context.clock.boottime_ms()
            task = Task(
                number=task_number(me, name, request.owner, request.since),
                node=me,
                question=f"{request.owner} is unreachable. Fail {name} over to {me}?",
                default=confirmation.default,
                default_time=self._context.clock.time() + left_ms / 1_000,
                confirms=name,
            )
            yield PendingTask(task, partial(self._confirm, name))

    async def _confirm(self, name: HierarchyId, accept: bool) -> Result:
        response = await self._context.submit(Confirm(hierarchy=name, take=accept))
        return Result.from_answer(response.accepted, response.text)
