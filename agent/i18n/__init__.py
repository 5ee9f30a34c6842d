"""What people read in their own language, one file for each: `en.json`, `ja.json`.

Both have the same texts under the same ids; English is shown where a language lacks a file. A text names its
values in braces; `at` is a time, in seconds since the epoch. The console's pages read the same files.
What an event says is a phrase (agent/core/phrases.py), whose values may be phrases again.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

LANGUAGES = ("en", "ja")
_BETWEEN = {"clauses": "semicolon", "turns": "then"}  # the items of a fact of that name; else a comma

Values = Mapping[str, str | Sequence[str]]


class NoticeWords(msgspec.Struct, frozen=True):
    """What one kind of notice means."""

    happened: str
    did: str  # by the cluster, of itself
    left: str  # for people, where the notice is a warning or an alarm


class Texts(msgspec.Struct, frozen=True):
    """One language."""

    language: str
    joined: list[str]  # what stands between two of several things, and before the last one
    headline: dict[str, str]  # of a verdict, after "NAME is"
    why: dict[str, str]
    advice: dict[str, str]
    notice: dict[str, NoticeWords]
    page: dict[str, str]  # what else the console shows
    phrase: dict[str, str]  # of events, and what stands around them

    def event(self, phrase: Mapping[str, Any] | None, english: str) -> str:
        """What an event says. Its English text stands where another version's phrase can't be told."""
        if phrase is None or (english and self.language == "en"):
            return english
        return self.tell(phrase, english)

    def tell(self, phrase: Mapping[str, Any], otherwise: str = "") -> str:
        """A phrase as text; it never raises, whoever made the phrase."""
        try:
            return self._told("", phrase)
        except KeyError:
            return otherwise or str(phrase)

    def _told(self, name: str, fact: object) -> str:
        if isinstance(fact, dict):
            facts = {name: self._told(name, each) for name, each in fact.items()}
            return self.phrase[facts["id"]].format_map(facts)
        if isinstance(fact, (list, tuple)):
            between = self.page[_BETWEEN.get(name, "comma")]
            return between.join(self._told("", each) for each in fact)
        return str(fact)

    def fill(self, text: str, values: Values) -> str:
        """A text with its values; several things are listed."""
        return text.format_map({name: self._shown(name, value) for name, value in values.items()})

    def _shown(self, name: str, value: str | Sequence[str]) -> str:
        if name == "at" and isinstance(value, str):
            return time.strftime("%H:%M:%S", time.localtime(float(value)))
        if name == "until" and isinstance(value, str):
            return time.strftime("%Y-%m-%d %H:%M", time.localtime(float(value)))
        if isinstance(value, str):
            return value
        between, before_last = self.joined
        *first, last = value or [""]
        return between.join(first) + (before_last if first else "") + last


def texts(language: str = "en") -> Texts:
    """All texts of one of LANGUAGES."""
    return _languages()[language]


def in_english(words: Mapping[str, Any] | str) -> str:
    """For answers, and for fields that every version reads as a text."""
    return words if isinstance(words, str) else texts().tell(words)


@functools.cache
def _languages() -> dict[str, Texts]:
    """All at once, when an agent starts: later the disk may fail, or hold the files of another version."""
    return {each: msgspec.json.decode(file(each).read_bytes(), type=Texts) for each in LANGUAGES}


def file(language: str) -> Path:
    """Where they stand."""
    return Path(__file__).with_name(f"{language}.json")
