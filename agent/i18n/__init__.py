"""Message catalogues for user-facing text, with one file per language: `en.json` and `ja.json`.

All catalogues have the same message ids. English is shown for a language that has no catalogue. A template
names its placeholders in braces; the placeholders `at` and `until` take a Unix time. The web console reads
the same files.

The text of an event is a phrase (`agent/core/text/phrases.py`): a message id with values, which may be
phrases themselves.

Start at `en.json` to change a text, or at `Texts` below to change how it is rendered.
"""

import functools
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.decoding import decode_json

LANGUAGES = ("en", "ja")
# Maps a placeholder name to the id of the separator between its list items. The default is a comma.
_SEPARATORS = {"clauses": "semicolon", "turns": "then"}

Values = Mapping[str, str | Sequence[str]]


class NoticeExplanation(msgspec.Struct, frozen=True):
    """The explanation of a notice kind: the event, the cluster's response and the operator's next step."""

    happened: str
    did: str  # the action that the cluster took automatically
    left: str  # the action left to the operator, if the notice is a warning or an alarm


class Texts(msgspec.Struct, frozen=True):
    """The message catalogue of one language, with methods that render its templates."""

    language: str
    joined: list[str]  # the separator between list items, and the separator before the last item
    headline: dict[str, str]  # the headline of each status verdict, which follows "NAME is"
    why: dict[str, str]  # the explanations of status verdicts
    advice: dict[str, str]
    cause: dict[str, str]  # the causes of faults (`agent/api/reports/causes.py`), as clauses
    finding: dict[str, str]  # the other causes and the effects in `health.causes`, as clauses
    problem: dict[str, str]  # the problems that lower the health state
    notice: dict[str, NoticeExplanation]
    page: dict[str, str]  # the other texts of the web console
    phrase: dict[str, str]  # the templates of phrases, such as event texts and the text around them

    def render_event(self, phrase: Mapping[str, Any] | None, english: str) -> str:
        """Return the text of an event in this catalogue's language.

        Fall back to `english` if the event has no phrase, or if its phrase comes from another agent version
        and cannot be rendered.
        """
        if phrase is None or (english and self.language == "en"):
            return english
        return self.render(phrase, english)

    def render(self, phrase: Mapping[str, Any], fallback: str = "") -> str:
        """Render a phrase (a message id with values) as text in this catalogue's language.

        If the id is unknown or a value is missing, return `fallback` or, without one, the raw phrase.
        """
        try:
            return self._render_value("", phrase)
        except KeyError:
            return fallback or str(phrase)

    def _render_value(self, name: str, value: object) -> str:
        if isinstance(value, dict) and self.language in value:  # The phrase carries its own translation.
            return str(value[self.language])
        if isinstance(value, dict):
            values = {name: self._render_value(name, item) for name, item in value.items()}
            return self.phrase[values["id"]].format_map(values)
        if isinstance(value, (list, tuple)):
            separator = self.page[_SEPARATORS.get(name, "comma")]
            return separator.join(self._render_value("", item) for item in value)
        return str(value)

    def fill(self, text: str, values: Values) -> str:
        """Substitute `values` into the template `text`, formatting times and joining sequences into lists."""
        return text.format_map({name: self._format_value(name, value) for name, value in values.items()})

    def _format_value(self, name: str, value: str | Sequence[str]) -> str:
        if name == "at" and isinstance(value, str):
            return time.strftime("%H:%M:%S", time.localtime(float(value)))
        if name == "until" and isinstance(value, str):
            return time.strftime("%Y-%m-%d %H:%M", time.localtime(float(value)))
        if isinstance(value, str):
            return value
        separator, last_separator = self.joined
        *first, last = value or [""]
        return separator.join(first) + (last_separator if first else "") + last


def texts(language: str = "en") -> Texts:
    """Return the message catalogue of `language`, which must be one of `LANGUAGES`."""
    return _languages()[language]


def in_english(text: Mapping[str, Any] | str) -> str:
    """Render a phrase in English, or return a plain string unchanged.

    Use this for command responses, and for fields that every agent version reads as plain text.
    """
    return text if isinstance(text, str) else texts().render(text)


@functools.cache
def _languages() -> dict[str, Texts]:
    """Load and cache the catalogues of all languages.

    They are loaded together when the agent starts, because the disk may later fail, or an upgrade may replace
    the files.
    """
    return {
        language: decode_json(catalogue_path(language).read_bytes(), type=Texts) for language in LANGUAGES
    }


def catalogue_path(language: str) -> Path:
    """Return the path of the message catalogue of `language`."""
    return Path(__file__).with_name(f"{language}.json")
