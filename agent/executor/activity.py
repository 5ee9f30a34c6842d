"""Records the latest results and the recent output of each resource on this node, for display and diagnosis.

Invariants:
- The memory per resource is bounded by the limits below, however much a script prints.
- Secrets are redacted before a line for display is truncated or stored.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection

import msgspec

from agent.core.enums import REMOVALS, Action, Outcome
from agent.core.ids import Tag
from agent.system.text import one_line

MAX_LINES = 50
MAX_LINE_LENGTH = 300
MAX_COMMAND_OUTPUT = 32 << 10
NOT_RUNNING = "not-running"  # The outcome of a failed check of a resource that this node has not started.


class ActionResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a recovery kit's action."""

    action: str  # "quick-check", "restore", …
    outcome: str  # "ok" | "failed" | "unknown" | "timed-out" | "not-running"
    why: str
    time: float  # The end of the action.
    took_ms: int
    output: str = ""  # The output that explains `why`.


class OutputLine(msgspec.Struct, frozen=True, kw_only=True):
    """A line that a resource's kit or script has printed."""

    text: str
    time: float  # The time of the last occurrence.
    count: int = 1  # The number of consecutive occurrences.


class ActivityLog:
    """The last check, the last other action and the recent output of each resource, in memory."""

    def __init__(self, redact: Callable[[str], str] = str) -> None:
        self._redact = redact
        self.checks, self.actions = dict[Tag, ActionResult](), dict[Tag, ActionResult]()
        self._output = defaultdict[Tag, deque[OutputLine]](lambda: deque(maxlen=MAX_LINES))
        self._started = set[Tag]()
        self.starts = dict[Tag, float]()  # The time at which the latest restore or recovery began.
        self.problems = dict[
            Tag, ActionResult
        ]()  # The latest result of a start or a check, unless it passed.
        self.needs_attention = asyncio.Event()  # Set when a start begins or a problem is recorded.
        self._noteworthy = set[Tag]()
        # The output of the command that has caused the latest problem. It is unmasked, and never displayed.
        self.command_outputs = dict[Tag, str]()

    def add_start(self, tag: Tag) -> None:
        """Record that a restore or a recovery begins."""
        self.starts[tag] = time.time()
        self._note(tag)

    def take_noteworthy(self) -> set[Tag]:
        """Return the resources that have had a start or a problem since the previous call."""
        tags = self._noteworthy
        self._noteworthy = set()
        return tags

    def _note(self, tag: Tag) -> None:
        self._noteworthy.add(tag)
        self.needs_attention.set()

    def add_result(
        self,
        tag: Tag,
        action: Action,
        outcome: Outcome,
        *,
        why: str,
        took_ms: int,
        output: str = "",
        command_output: str = "",
    ) -> None:
        """Record the result of an action. The texts must be masked. A cancelled action has no result."""
        if outcome is Outcome.CANCELLED:
            return
        if action in REMOVALS:
            if outcome is Outcome.OK:
                self._started.discard(tag)
        elif action is not Action.CHECK or outcome is Outcome.OK:
            self._started.add(tag)
        is_stopped = action is Action.CHECK and outcome is Outcome.FAILED and tag not in self._started
        result = (self.checks if action is Action.CHECK else self.actions)[tag] = ActionResult(
            action=action.value,
            outcome=NOT_RUNNING if is_stopped else outcome.value,
            why=why,
            time=time.time(),
            took_ms=took_ms,
            output=output,
        )
        if action in REMOVALS or is_stopped:
            return
        if outcome is Outcome.OK and not why:
            self.problems.pop(tag, None)
            self.command_outputs.pop(tag, None)
        else:
            self.problems[tag] = result
            self.command_outputs[tag] = (
                command_output[-MAX_COMMAND_OUTPUT:].partition("\n")[2]
                if len(command_output) > MAX_COMMAND_OUTPUT
                else command_output
            )
            self._note(tag)

    def add_line(self, tag: Tag, line: str) -> None:
        """Record a line of output. Repeats are counted, so that a periodic check does not displace others."""
        lines, text = self._output[tag], one_line(self._redact(line))
        if len(text) > MAX_LINE_LENGTH:
            text = f"{text[: MAX_LINE_LENGTH - 1]}…"
        count = lines.pop().count + 1 if lines and lines[-1].text == text else 1
        lines.append(OutputLine(text=text, time=time.time(), count=count))

    def output(self, tag: Tag) -> list[OutputLine]:
        """Return the recent output of a resource, oldest first."""
        return list(self._output.get(tag, ()))

    def retain(self, tags: Collection[Tag]) -> None:
        """Forget all resources other than `tags`."""
        self._started.intersection_update(tags)
        for records in (
            self.checks,
            self.actions,
            self._output,
            self.starts,
            self.problems,
            self.command_outputs,
        ):
            for tag in records.keys() - tags:
                del records[tag]
