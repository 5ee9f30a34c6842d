"""Proposed changes to supervised pools, which take effect only after an operator approves them.

Invariants:
- A proposal stays the same for as long as its reason holds, even if the workers' load changes.
"""

from collections.abc import Iterable, Iterator, Mapping

from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message
from agent.i18n import in_english
from agent.plan.pools.model import PoolSpec
from agent.plan.pools.planner import Change, PlannerInput, free_nodes, reject_change
from agent.plan.pools.state import PoolState
from agent.pools.commands import describe_change
from agent.runtime.approvals import Task, task_number
from agent.runtime.context import ServiceContext


class Proposals:
    """Tracks the pool changes that the planner node has proposed and that wait for an operator's decision."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._pending: dict[int, tuple[Change, int]] = {}  # Each change and its deadline, by task number.

    def reset(self) -> None:
        """Discard all pending proposals, because another node has become the planner."""
        self._pending.clear()

    def pop(self, number: int) -> Change | None:
        """Remove the proposal with this task number and return its change, or None if it is not pending."""
        change, _ = self._pending.pop(number, (None, 0))
        return change

    def tasks(self) -> list[Task]:
        """Return an approval task for each pending proposal. A proposal that times out is denied."""
        return [
            Task(
                number=number,
                node=self._context.me,
                question=in_english(_question(change)),
                default=False,
                default_time=until_ms / 1_000,
            )
            for number, (change, until_ms) in self._pending.items()
        ]

    def update(
        self,
        wanted: Iterable[Change],
        specs: Mapping[HierarchyId, PoolSpec],
        pool_states: Mapping[HierarchyId, PoolState],
        view: PlannerInput,
    ) -> dict[HierarchyId, PoolState]:
        """Replace the pending proposals with `wanted`, and raise an alarm for each new one.

        Return the updated states of the pools whose proposal has timed out and therefore counts as denied.
        """
        pending = dict[int, tuple[Change, int]]()
        for change in self._prefer_pending(wanted, specs, pool_states, view):
            number = task_number("pool", change.pool, change.start, change.stop)
            until_ms = view.at_ms + specs[change.pool].answer_within_ms
            if number not in self._pending:
                text = message("how-to-answer", question=_question(change), number=number)
                self._context.emit(Kind.POOL_CHANGED, Severity.ALARM, text)
            pending[number] = self._pending.get(number, (change, until_ms))
        self._pending = pending
        return {
            change.pool: reject_change(
                pool_states.get(change.pool, PoolState()),
                change,
                view.at_ms + specs[change.pool].answer_within_ms,
            )
            for change, until_ms in pending.values()
            if view.at_ms >= until_ms
        }

    def _prefer_pending(
        self,
        wanted: Iterable[Change],
        specs: Mapping[HierarchyId, PoolSpec],
        pool_states: Mapping[HierarchyId, PoolState],
        view: PlannerInput,
    ) -> Iterator[Change]:
        """Yield each wanted change, or an equivalent pending proposal if its target node is still free."""
        pending = [change for change, _ in self._pending.values()]
        for change in wanted:
            free = (None, *free_nodes(specs[change.pool], pool_states.get(change.pool, PoolState()), view))
            key = (change.pool, change.why, change.stop)
            matches = [
                proposal
                for proposal in pending
                if (proposal.pool, proposal.why, proposal.stop) == key and proposal.start in free
            ]
            if matches:
                pending.remove(matches[0])
            yield matches[0] if matches else change


def _question(change: Change) -> Phrase:
    return message("proposal", change=describe_change(change))
