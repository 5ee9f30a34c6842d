"""The table of one node's active conditions, which the services and the recovery kits maintain.

The table supplies the status warnings, the health problems and the metric `condition`. The declaration of a
`Kind` gives the severity of its event and its effect on health. The table is not stored, so a fault that
outlasts an agent restart is found and reported again.

Invariants:
- A transition emits the event, so a caller may report its finding after every check.
- One rule decides when a failing task endangers a takeover, for the tasks of the agent and of the kits.
"""

from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

import msgspec

from agent.api.reports.condition_view import ConditionView
from agent.core.conditions import Condition
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import FOREVER, HierarchyId, Tag
from agent.core.text.phrases import Phrase, Text
from agent.i18n import in_english
from agent.system.clock import boottime_ms

DAY_MS = 86_400_000
MAX_TEXT_CHARS = 1_000  # The limit for each string in a view. The event has the whole text.
MAX_SHARED_BYTES = 64 << 10
# A task keeps failing once it has failed this many times, over at least this time, without a recovery.
PERSISTENT_FAILURES, PERSISTENT_MS = 3, 45_000
_ENDANGERS = "endangers_takeover"  # This value of a condition's phrase names the task that keeps failing.
_WORST_FIRST = {"down": 0, "unknown": 1, "degraded": 2, "healthy": 3}


class _Entry(NamedTuple):
    condition: Condition
    announced_at: int
    expires_at: int


class _FailureSeries(NamedTuple):
    failures: int
    began_at: int
    expires_at: int


class Conditions:
    """The active conditions of this node, other than those of the core. Use it only on the event loop."""

    def __init__(self, log: Callable[[Notice], object], redact: Callable[[str], str] = str) -> None:
        self._log, self._redact = log, redact
        self._entries = dict[tuple[Kind, str], _Entry]()
        self._task_failures = dict[str, _FailureSeries]()  # by subject

    def active(self) -> list[Condition]:
        """Return the active conditions, oldest first."""
        return [entry.condition for entry in self._entries.values() if boottime_ms() < entry.expires_at]

    def get(self, kind: Kind, subject: str) -> Condition | None:
        """Return a condition, or None if it is not active."""
        entry = self._entries.get((kind, subject))
        return entry.condition if entry is not None and boottime_ms() < entry.expires_at else None

    def set(
        self,
        kind: Kind,
        subject: str,
        text: Text,
        *,
        hierarchy: HierarchyId | None = None,
        tag: Tag | None = None,
        severity: Severity | None = None,
        announce: bool | None = None,
        lifetime_s: float | None = None,
        is_advisory: bool = False,
    ) -> None:
        """Activate a condition and emit its event, or only update its text if it is already active.

        The agent drops the condition when `hierarchy` or `tag` is deleted from the configuration. `severity`
        overrides the declared one. `announce` forces the event if true, and suppresses it if false. With
        `lifetime_s`, the condition ends by itself unless it is set again within that time. With
        `is_advisory`, it does not lower the health state.
        """
        # The text is masked now, because the condition may outlast the configuration that has the secret.
        condition = Condition(kind, subject, _map_strings(text, self._redact), hierarchy, tag, is_advisory)
        lasting, now, previous = kind.lasting, boottime_ms(), self.get(kind, subject)
        announced_at = now if previous is None else self._entries[kind, subject].announced_at
        if announce is None:
            announce = (
                previous is None
                or (lasting.on_change and previous.text != condition.text)
                or (lasting.daily and now - announced_at >= DAY_MS)
            )
        expires_at = FOREVER if lifetime_s is None else now + round(lifetime_s * 1_000)
        self._entries[kind, subject] = _Entry(condition, now if announce else announced_at, expires_at)
        if announce:
            self._emit(condition, kind, severity or lasting.severity, text)

    def note_task_failure(
        self,
        subject: str,
        text: Phrase,
        *,
        lifetime_s: float,
        needed_as: str = "",
        tag: Tag | None = None,
        severity: Severity | None = None,
        announce: bool = False,
        is_quiet: bool = False,
    ) -> None:
        """Record one failure of a background task, which counts as recovered after `lifetime_s` without one.

        `needed_as` is the name for a page if a takeover needs the task. If such a task keeps failing, the
        event is repeated as an alarm, and `find_endangering_task` recognizes the condition. With `is_quiet`,
        there is no condition before that.
        """
        previous, now = self.get(Kind.DUTY_BROKE, subject), boottime_ms()
        series = self._task_failures.get(subject)
        if series is None or now >= series.expires_at or (previous is None and not is_quiet):
            series = _FailureSeries(0, now, now)
        series = _FailureSeries(series.failures + 1, series.began_at, now + round(lifetime_s * 1_000))
        self._task_failures[subject] = series
        if needed_as and series.failures >= PERSISTENT_FAILURES and now - series.began_at >= PERSISTENT_MS:
            text, severity = Phrase({**text, _ENDANGERS: needed_as}), None
            announce = previous is None or _ENDANGERS not in previous.text
        elif is_quiet:
            return
        self.set(
            Kind.DUTY_BROKE,
            subject,
            text,
            tag=tag,
            severity=severity,
            announce=announce,
            lifetime_s=lifetime_s,
        )

    def clear(self, kind: Kind, subject: str, text: Text | None = None) -> None:
        """End a condition if it is active, and then emit the closing event with `text`, if that is given."""
        condition = self.get(kind, subject)
        self._entries.pop((kind, subject), None)
        if condition is not None and text is not None:
            self._emit(condition, Kind(kind.lasting.ends_with or kind.value), Severity.INFO, text)

    def retain(self, kind: Kind, subjects: Container[str]) -> None:
        """Drop the conditions of `kind` whose subject is not among `subjects`, without an event."""
        self.drop(lambda condition: condition.kind is kind and condition.subject not in subjects)

    def drop(self, is_obsolete: Callable[[Condition], bool]) -> None:
        """Drop the conditions for which `is_obsolete` is true, without an event."""
        self._entries = {
            key: entry for key, entry in self._entries.items() if not is_obsolete(entry.condition)
        }

    def _emit(self, about: Condition, kind: Kind, severity: Severity, text: Text) -> None:
        self._log(
            notify(boottime_ms(), kind, severity, text, hierarchy=about.hierarchy, tag=about.tag).notice
        )


def condition_view(condition: Condition, node: str) -> ConditionView:
    """Return a condition of `node` in the form that peers and clients read."""
    text = _map_strings(
        condition.text, lambda string: string[:MAX_TEXT_CHARS].encode(errors="replace").decode()
    )
    return ConditionView(
        node=node,
        kind=condition.kind.value,
        subject=condition.subject,
        state="healthy" if condition.is_advisory else condition.kind.lasting.health,
        service=condition.hierarchy or "",
        text=in_english(text),
        phrase=None if isinstance(text, str) else text,
    )


def find_endangering_task(view: ConditionView) -> str:
    """Return the name of the task if a condition says that one which a takeover needs keeps failing."""
    return str((view.phrase or {}).get(_ENDANGERS, ""))


def limit_for_peers(views: Iterable[ConditionView]) -> list[ConditionView]:
    """Return as many of the conditions as fit into one message, worst first."""
    selected, size = list[ConditionView](), 0
    for view in sorted(views, key=lambda view: _WORST_FIRST.get(view.state, 0)):
        if (size := size + len(msgspec.json.encode(view))) <= MAX_SHARED_BYTES:
            selected.append(view)
    return selected


def _map_strings(value: Any, convert: Callable[[str], str]) -> Any:
    """Apply `convert` to a plain text, or to every string value of a phrase."""
    if isinstance(value, dict):
        return {key: item if key == "id" else _map_strings(item, convert) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_map_strings(item, convert) for item in value]
    return convert(value) if isinstance(value, str) else value
