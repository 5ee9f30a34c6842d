"""Reports that a command's planned work has killed an application, or terminated other processes."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.event_filter import HistoryQuery
from agent.api.reports import EventView, MoveReport
from agent.terminal.output import print_error, print_line
from agent.terminal.waiting.aborts import events_since


class KillReporter:
    """The reporter of the kills since `elapsed_s` before its creation.

    The warnings include all kills. The result of the command includes those of which `is_own` is true,
    because another command may be moving another hierarchy at the same time.
    """

    def __init__(
        self,
        client: AgentClient,
        elapsed_s: float = 0.0,
        *,
        is_own: Callable[[EventView], bool] = lambda _event: True,
    ) -> None:
        self._client = client
        self._since_time = time.time() - elapsed_s
        self._is_own = is_own
        self._killed = set[str]()
        self._printed = set[tuple[str, float, str]]()

    def add(self, names: Iterable[str]) -> None:
        """Record killed applications, by their tags or their units."""
        self._killed.update(names)

    def collect(self) -> list[EventView]:
        """Record the kills in the cluster's events. Return their events and those of terminated processes."""
        try:
            history = self._client.history(HistoryQuery(severity="warning"))
        except ApiError:
            return []  # The command's exit code does not depend on the events.
        events = events_since(history, self._since_time)
        self.add(event.tag for event in events if event.tag and _is_kill(event) and self._is_own(event))
        return [event for event in events if _is_kill(event) or event.kind == "processes-terminated"]

    def report(self) -> None:
        """Collect the kills, and print one warning for each, and for the other terminated processes."""
        for event in self.collect():
            if (key := (event.node, event.time, event.text)) not in self._printed:
                self._printed.add(key)
                print_error(f"warning: on {event.node}, {event.text}")

    def annotate(self, report: MoveReport) -> MoveReport:
        """Return the `--json` output of a command with the recorded kills."""
        return replace(report, killed=sorted(self._killed))

    def print_last_line(self, *, json: bool) -> None:
        """End a command's output with the recorded kills, if any. With `json`, the line goes to stderr."""
        if self._killed:
            verb = "was" if len(self._killed) == 1 else "were"
            names = ", ".join(sorted(self._killed))
            text = f"{names} {verb} killed during the stop, so unsaved data may be lost"
            (print_error if json else print_line)(text)


@contextmanager
def ending_with_kills(socket: Path, *, dry_run: bool, json: bool) -> Iterator[KillReporter]:
    """Print the kills that have happened during a guided command as its last line."""
    kills = KillReporter(AgentClient(socket))
    yield kills
    if not dry_run:
        kills.collect()
    kills.print_last_line(json=json)


def _is_kill(event: EventView) -> bool:
    return (event.kind, event.severity) == ("stop-forced", "alarm")
