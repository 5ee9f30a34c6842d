"""Strings that a terminal prints as they are, and that keep their structure for the console."""

from functools import cache
from typing import Any, Literal, Self

from msgspec.structs import replace

from agent.api.reports.run_record import TOPICS, Line
from agent.core.text.phrases import Phrase, map_values
from agent.i18n import Texts, in_english, texts
from agent.system.text import sanitize
from agent.terminal.step_wording import TERMINAL_STEPS

# A row of the plan's overview, or "detail" for a sentence that cannot change the operator's answer.
Topic = Literal["", "erased", "source", "downtime", "standbys", "unreplicated", "check", "detail"]


class Sentence(str):
    """The English text of a phrase. `cli` replaces it if a terminal needs options in place of form fields.

    Any string operation returns a plain string, which the console cannot translate.
    """

    __slots__ = ("phrase", "topic")
    phrase: Phrase
    topic: Topic

    def __new__(cls, phrase: Phrase, topic: Topic = "", *, cli: str = "") -> Self:
        """Render the phrase."""
        sentence = super().__new__(cls, cli or _terminal_texts().render(phrase))
        sentence.phrase = map_values(phrase, _embed)
        sentence.topic = topic
        return sentence


class Paragraph(str):
    """Several lines, which may be sentences or paragraphs, and the TOML tables that follow them."""

    __slots__ = ("lines", "toml")
    lines: list[str]
    toml: str

    def __new__(cls, *lines: str, toml: str = "") -> Self:
        """Join the lines and the tables."""
        text = "\n".join(filter(None, [*lines, toml])) if lines else toml.lstrip()
        paragraph = super().__new__(cls, text)
        paragraph.lines = list(filter(None, lines))
        paragraph.toml = toml.strip()
        return paragraph


def to_line(text: str) -> Line:
    """Convert any string."""
    if isinstance(text, Sentence):
        line = Line(text=in_english(text.phrase), phrase=text.phrase)
        return replace(line, topic=text.topic) if text.topic in TOPICS else line
    return Line(text=sanitize(text))


def to_lines(*strings: str) -> list[Line]:
    """Convert strings, and each line of a paragraph separately."""
    return list(map(to_line, split_lines(*strings)))


def split_lines(*strings: str) -> list[str]:
    """Replace each paragraph with its lines, and omit its TOML and all empty strings."""
    lines = list[str]()
    for text in filter(None, strings):
        lines += split_lines(*text.lines) if isinstance(text, Paragraph) else [text]
    return lines


@cache
def _terminal_texts() -> Texts:
    return replace(texts(), phrase=texts().phrase | TERMINAL_STEPS)


def _embed(value: str) -> Any:
    """Return a placeholder's value for JSON, which cannot hold the undecodable bytes of a file name."""
    return value.phrase if isinstance(value, Sentence) else sanitize(value)
