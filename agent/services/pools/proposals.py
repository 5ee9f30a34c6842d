"""Changes of supervised pools, which wait for an operator's word.

Keeps: a question stays the same for as long as its reason, however busy the workers are meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId
from agent.core.phrases import Phrase, say
from agent.i18n import in_english
from agent.pools.model import PoolSpec
from agent.pools.planner import Change, View, denied, free_nodes
from agent.pools.state import PoolState
from agent.runtime.context import ServiceContext
from agent.services.approvals import Task, number_of
from agent.services.pools.commands import told


class Proposals:
    """Of the node that plans."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._open: dict[int, tuple[Change, int]] = {}  # by number; and until when

    def forget(self) -> None:
        """Another node asks from now on."""
        self._open.clear()

    def take(self, number: int) -> Change | None:
        """It is answered: whoever comes later finds none."""
        change, _ = self._open.pop(number, (None, 0))
        return change

    def tasks(self) -> list[Task]:
        """What operators are asked."""
        return [
            Task(
                number=number,
                node=self._context.me,
                question=in_english(_question(change)),
                default=False,
                default_time=until_ms / 1_000,
            )
            for number, (change, until_ms) in self._open.items()
        ]

    def ask(
        self,
        wanted: Iterable[Change],
        specs: Mapping[HierarchyId, PoolSpec],
        pages: Mapping[HierarchyId, PoolState],
        view: View,
    ) -> dict[HierarchyId, PoolState]:
        """These, and nothing else; the pages of pools of which nobody answered in time."""
        now = dict[int, tuple[Change, int]]()
        for change in self._as_asked(wanted, specs, pages, view):
            number = number_of("pool", change.pool, change.start, change.stop)
            until_ms = view.at_ms + specs[change.pool].answer_within_ms
            if number not in self._open:
                text = say("how-to-answer", question=_question(change), number=number)
                self._context.emit(Kind.POOL_CHANGED, Severity.ALARM, text)
            now[number] = self._open.get(number, (change, until_ms))
        self._open = now
        return {
            change.pool: denied(
                pages.get(change.pool, PoolState()), change, view.at_ms + specs[change.pool].answer_within_ms
            )
            for change, until_ms in now.values()
            if view.at_ms >= until_ms
        }

    def _as_asked(
        self,
        wanted: Iterable[Change],
        specs: Mapping[HierarchyId, PoolSpec],
        pages: Mapping[HierarchyId, PoolState],
        view: View,
    ) -> Iterator[Change]:
        """Each as it was proposed before, if it could still be done so."""
        before = [change for change, _ in self._open.values()]
        for change in wanted:
            free = (None, *free_nodes(specs[change.pool], pages.get(change.pool, PoolState()), view))
            about = (change.pool, change.why, change.stop)
            same = [
                each for each in before if (each.pool, each.why, each.stop) == about and each.start in free
            ]
            if same:
                before.remove(same[0])
            yield same[0] if same else change


def _question(change: Change) -> Phrase:
    return say("proposal", change=told(change))
