"""Prints the plan of `kage protect`, sorted by the topics of the overview that the console also shows.

Invariants:
- The short form omits only the TOML and the sentences whose topic is "detail". Any other line is shown.
"""

import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence

from agent.api.reports.run_record import TOPICS
from agent.guided.steps import Step
from agent.i18n import texts
from agent.terminal.output import print_line
from agent.terminal.sentences import Paragraph, Sentence, split_lines

MIN_WIDTH = 60  # A narrower terminal breaks the lines itself.
_DETAIL_INDENT = " " * 6


def show(title: str, steps: Sequence[Step], notes: Sequence[str], *, is_full: bool) -> None:
    """Print the steps, the sentences of each topic, and the other notes."""
    print_line("\n".join(_render(title, steps, notes, is_full=is_full)))


def _render(title: str, steps: Sequence[Step], notes: Sequence[str], *, is_full: bool) -> Iterator[str]:
    shown = {"", "detail"} if is_full else {""}
    yield title
    for step in steps:
        yield from _wrap(step.heading, indent=4)
        if step.done:
            continue
        for line in split_lines(step.detail):
            if _topic(line) in shown:
                yield from _wrap(_DETAIL_INDENT + line, indent=len(_DETAIL_INDENT))
        if is_full and isinstance(step.detail, Paragraph) and step.detail.toml:
            yield textwrap.indent(step.detail.toml, _DETAIL_INDENT)
    pending = [text for step in steps if not step.done for text in (step.summary, step.detail)]
    yield from _render_topics(split_lines(*notes, *pending))
    for note in split_lines(*notes):
        if _topic(note) in shown:
            yield from _wrap(f"Note: {note}", indent=len("Note: "))


def _render_topics(lines: Sequence[str]) -> Iterator[str]:
    """Yield a table with a row for each topic that has sentences, or a text for their absence."""
    page = texts().page
    labels = {topic: f"{page[f'plan-{topic}']}:" for topic in TOPICS}
    indent = max(map(len, labels.values())) + 1
    for topic, label in labels.items():
        found = [_capitalize(line) for line in lines if isinstance(line, Sentence) and line.topic == topic]
        if text := " ".join(dict.fromkeys(found)) or page.get(f"plan-{topic}-none"):
            yield from _wrap(label.ljust(indent) + text, indent=indent)


def _capitalize(sentence: Sentence) -> str:
    """Capitalize a sentence that was written to follow "Note:", unless it starts with a name."""
    template = texts().phrase[sentence.phrase["id"]]
    return sentence if template.startswith("{") else sentence[:1].upper() + sentence[1:]


def _topic(line: str) -> str:
    return line.topic if isinstance(line, Sentence) else ""


def _wrap(text: str, *, indent: int) -> Iterator[str]:
    """Break a text between words to fit the terminal. A pipe or a file gets unbroken lines."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    margin = " " * indent
    first, *others = text.split("\n")
    for line in (first, *(margin + other for other in others)):
        if width < MIN_WIDTH:
            yield line
        else:
            yield from textwrap.wrap(
                line, width, subsequent_indent=margin, break_long_words=False, break_on_hyphens=False
            )
