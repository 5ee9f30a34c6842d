"""How long kits, fences and upgrades take: the median of the times before, or a guess that says so."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_high

from agent.core.effects import Kind, Notice
from agent.core.enums import Action, Outcome
from agent.core.ids import Instant, NodeId, Tag

CHECK_MS = 50  # checks aren't told, and hold up little
START_MS, STOP_MS = 1_000, 500  # where nothing was ever done
FENCE_MS = 5_000
AWAY_MS = 15_000  # an agent whose package is being replaced
STARTS = (Action.RESTORE, Action.RECOVER)


@dataclass(frozen=True)
class Length:
    """Of one action."""

    ms: int
    times: int  # it was measured; 0: a guess


class Lengths:
    """What the notices of all nodes tell of them."""

    def __init__(self, told: Iterable[tuple[NodeId, Notice]] = ()) -> None:
        self._took = defaultdict[tuple[NodeId | None, Tag | None, Action], list[int]](list)
        self._fences: list[int] = []
        self._away = defaultdict[NodeId, list[int]](list)
        began = dict[tuple[NodeId, NodeId], Instant]()
        left = dict[tuple[NodeId, NodeId], Instant]()
        for node, each in told:
            if each.kind is Kind.ACTION_FINISHED and each.outcome is Outcome.OK:
                self._add(node, each)
            elif each.kind is Kind.FENCING_PEER and each.peer is not None:
                began.setdefault((node, each.peer), each.at)
            elif each.kind is Kind.PEER_FENCED and each.peer is not None:
                since = began.pop((node, each.peer), None)
                if since is not None and since <= each.at:  # else the machine has booted in between
                    self._fences.append(each.at - since)
            elif each.kind is Kind.PEER_LEFT and each.peer is not None:
                left[node, each.peer] = each.at
            elif each.kind is Kind.PEER_ALIVE and each.peer is not None:
                since = left.pop((node, each.peer), None)
                if since is not None and since <= each.at:
                    self._away[each.peer].append(each.at - since)

    def _add(self, node: NodeId, notice: Notice) -> None:
        tag, action, took_ms = notice.tag, notice.action, notice.took_ms
        if tag is not None and action is not None and took_ms is not None:
            for known in ((node, tag), (None, tag), (None, None)):
                self._took[*known, action].append(took_ms)

    def of(self, node: NodeId, tag: Tag, action: Action) -> Length:
        """As there, else as on any node, else as long as what is most like it."""
        if action in (Action.CHECK, Action.REASSERT):
            return Length(CHECK_MS, 0)
        for where in (node, None):
            if took := self._took.get((where, tag, action)):
                return Length(median_high(took), len(took))
        for like in ((tag, Action.RESTORE), (None, action), (None, Action.RESTORE)):
            if took := self._took.get((None, *like)):
                return Length(median_high(took), 0)
        return Length(START_MS if action in STARTS else STOP_MS, 0)

    def away(self, node: NodeId) -> Length:
        """An agent that was stopped cleanly, until it is heard again."""
        took = self._away[node] or [each for known in self._away.values() for each in known]
        return Length(median_high(took), len(self._away[node])) if took else Length(AWAY_MS, 0)

    @property
    def fence(self) -> Length:
        """Until there is evidence."""
        took = self._fences
        return Length(median_high(took), len(took)) if took else Length(FENCE_MS, 0)
