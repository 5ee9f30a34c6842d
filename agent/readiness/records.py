"""This node's latest readiness for each hierarchy, which is stored and passed to the core and the peers.

Invariants:
- A check that could not compare with a running owner may add problems, but is no evidence of anything else.
- A missing or damaged file means "not checked yet". It never keeps the agent from starting.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from agent.api.reports.readiness_checks import HAZARD_CHECKS, SETTINGS_CHECKS, CheckId
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.enums import ReadinessState
from agent.core.events import ReadinessChecked
from agent.core.ids import HierarchyId
from agent.core.node import Node
from agent.core.policy.ownership.readiness import is_frozen
from agent.core.text.output import attach_output, separate_output
from agent.core.text.phrases import Phrase, message
from agent.readiness.known_shortfalls import KnownShortfalls
from agent.readiness.schedule import CHECK_INTERVAL_S
from agent.runtime.record_file import RecordFile, emit_to
from agent.storage.stores import StoreKind
from agent.system.clock import boottime_ms

FILE_NAME = "readiness.json"
_IDENTIFIED_CHECKS = frozenset({CheckId.AWS_ACCESS, CheckId.FENCING, CheckId.CANNOT_START, *SETTINGS_CHECKS})


class Shortfall(msgspec.Struct, frozen=True, omit_defaults=True):
    """A problem that would impair a standby after a failover, with a suggested fix."""

    about: str  # a resource's tag, or a topic such as "disk" or "network"
    problem: str
    remedy: str
    phrase: Phrase | None = None  # the translatable form of `problem`; a kit's findings have none
    code: str = ""  # the finding's code
    check: str = ""  # the `CheckId`; a release before 0.6.0 has stored none
    output: str | None = None  # the output that explains a kit's `problem`; 0.7.0 stores none


class ReadinessRecord(msgspec.Struct, frozen=True):
    """The stored readiness of this node for one hierarchy."""

    state: ReadinessState
    shortfalls: list[Shortfall]
    # The problems of the last `standby-not-ready` event, until a `standby-ready` event follows.
    announced: list[Shortfall]


class ReadinessRecords:
    """Stores the results of readiness checks, and emits an event when one changes."""

    def __init__(
        self,
        node: Node,
        known: KnownShortfalls,
        *,
        state_dir: Path,
        feed: Callable[[ReadinessChecked], None],
        emit: Callable[[Notice], None],
    ) -> None:
        self._node, self._known, self._feed, self._emit = node, known, feed, emit
        self._file = RecordFile(
            state_dir / FILE_NAME,
            dict[HierarchyId, ReadinessRecord],
            store=StoreKind.READINESS,
            merge=self._merge_stored,
            emit=emit_to(emit),
        )
        self._records = dict[HierarchyId, ReadinessRecord]()
        self._published, self._quiet_until_s = dict(self._records), dict[HierarchyId, float]()

    async def load(self) -> None:
        """Restore the results of the agent's previous run."""
        await self._file.load()

    def _merge_stored(self, stored: dict[HierarchyId, ReadinessRecord]) -> None:
        separated = {
            name: msgspec.structs.replace(record, shortfalls=list(map(_separate, record.shortfalls)))
            for name, record in stored.items()
        }
        self._records = separated | self._records

    async def save(self) -> None:
        """Write the results to disk if they have changed. A failure is logged, and retried later."""
        await self._file.save(self._records)

    def publish(self) -> None:
        """Give the core and the peers the results that they lack, and drop those of removed hierarchies."""
        context, at = self._node.context, boottime_ms()
        for name in self._records.keys() - context.machines.keys():
            del self._records[name]
            self._quiet_until_s.pop(name, None)
        if self._records != self._published:
            self._published = dict(self._records)
            # The peers get only the first few problems, among which a mild one must not hide a graver one.
            problems = {
                name: sorted(record.shortfalls, key=_rank_by_gravity)
                for name, record in self._records.items()
            }
            self._known.publish(
                {name: [found.problem for found in shortfalls] for name, shortfalls in problems.items()},
                {name: list(map(_shared_phrase, shortfalls)) for name, shortfalls in problems.items()},
            )
        self._known.send_missing()
        if changed := tuple(
            (name, record.state)
            for name, record in self._records.items()
            if context.machines[name].state.readiness is not record.state and not is_frozen(context, name, at)
        ):
            self._feed(ReadinessChecked(at, changed))

    def shortfalls(self, name: HierarchyId) -> list[Shortfall]:
        """Return the problems that are on record for a hierarchy."""
        return self._records[name].shortfalls if name in self._records else []

    def mark_running(self, name: HierarchyId, remaining: Sequence[Shortfall] = ()) -> None:
        """Record that this node runs the hierarchy, which supersedes all problems except `remaining`."""
        previous = self._records.get(name)
        state = ReadinessState.NOT_READY if remaining else ReadinessState.READY
        self._records[name] = ReadinessRecord(state, list(remaining), previous.announced if previous else [])

    def add_problems(self, name: HierarchyId, shortfalls: Sequence[Shortfall]) -> None:
        """Add the problems about new subjects that a check has found without a running owner."""
        known = self.shortfalls(name)
        subjects = {shortfall.about for shortfall in known}
        if new := [shortfall for shortfall in shortfalls if shortfall.about not in subjects]:
            self.replace(name, ReadinessState.NOT_READY, [*new, *known])

    def replace(
        self,
        name: HierarchyId,
        state: ReadinessState,
        shortfalls: list[Shortfall],
        unproved: Sequence[str] = (),
    ) -> None:
        """Record the result of a comparison with the owner."""
        announced = self._records[name].announced if name in self._records else []
        if state is not ReadinessState.UNKNOWN and self._is_news(name, announced, shortfalls):
            self._emit(_notice(name, shortfalls, unproved))
            announced, self._quiet_until_s[name] = shortfalls, time.monotonic() + CHECK_INTERVAL_S
        self._records[name] = ReadinessRecord(state, shortfalls, announced)

    def _is_news(self, name: HierarchyId, old: Sequence[Shortfall], new: Sequence[Shortfall]) -> bool:
        """Return whether to emit an event. A text that varies from check to check must not flood the log."""
        if sorted(found.about for found in old) != sorted(found.about for found in new):
            return True
        is_reworded = {found.problem for found in old} != {found.problem for found in new}
        return is_reworded and time.monotonic() >= self._quiet_until_s.get(name, 0.0)


def _rank_by_gravity(found: Shortfall) -> tuple[bool, bool]:
    return found.check in SETTINGS_CHECKS, found.check in HAZARD_CHECKS


def _separate(found: Shortfall) -> Shortfall:
    """Return a stored problem without output in its sentence, which only a kit's finding can have."""
    if found.phrase is not None:
        return found
    problem, output = separate_output(found.problem, found.output)
    return msgspec.structs.replace(found, problem=problem, output=output)


def _shared_phrase(found: Shortfall) -> Phrase | None:
    """Return the phrase of a problem with its output, and the ID of its check if incidents depend on that."""
    if found.check not in _IDENTIFIED_CHECKS and not found.output:
        return found.phrase
    phrase = attach_output(found.phrase or message("clauses", clauses=[found.problem]), found.output or "")
    return Phrase({**phrase, "check": found.check}) if found.check in _IDENTIFIED_CHECKS else phrase


def _notice(name: HierarchyId, shortfalls: Sequence[Shortfall], unproved: Sequence[str]) -> Notice:
    if not shortfalls:
        text = (
            message("ready-unproved", hierarchy=name, why="; ".join(unproved))
            if unproved
            else message("ready")
        )
        return notify(boottime_ms(), Kind.STANDBY_READY, Severity.INFO, text, hierarchy=name).notice
    first, *others = shortfalls
    text = attach_output(
        message("about", what=first.about, why=first.phrase or first.problem), first.output or ""
    )
    text = message("not-ready", first=text, more=len(others), hierarchy=name) if others else text
    return notify(boottime_ms(), Kind.STANDBY_NOT_READY, Severity.WARNING, text, hierarchy=name).notice
