"""Secrets in texts that leave this machine: each is replaced by `(hidden)`.

Keeps: what the configuration holds as a secret, or has read from a file as one, is in no text that was hidden
so, however it is quoted there. What only looks like a secret (a key, a token, a password in a URL) is hidden,
too. JSON stays JSON, and TOML TOML. A secret that is neither named so nor looks like one can't be known.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from agent.system.text import first_line

HIDDEN = "(hidden)"
SHORTEST = 4  # shorter ones are hidden only where they are named: they would be found in any word
SHORT = 8  # below that they are hidden as whole words
LONGEST_LINE = 4_096  # bytes; a file's first line is its secret

_NAME = r"(?:passw(?:or)?d|passphrase|secret|token|(?:api|access|private)[_-]?key|credential)"
_NAMED = re.compile(rf"{_NAME}s?\Z", re.IGNORECASE)
_NAMES_FILES = re.compile(r"(?:(?:password|secret)_file|secrets)\Z")  # keys of the configuration
_LOOKS_SO = (  # and what of it stays. Bounds keep the time that a text takes in proportion to its length
    (r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", ""),
    (r"(://)[^\s\"'<>/]{1,2000}@", r"\1"),  # https://user:password@host
    (r"(://[^\s\"'<>?]{1,2000}\?)[^\s\"'<>\\]+", r"\1"),  # https://host/path?token=…
    (r"(B(?:earer|asic) +)[\w.~+/=-]{8,}", r"\1"),
    (r"A[KS]IA[A-Z0-9]{16}", ""),  # an AWS access key
    (r"eyJ[\w-]{8,2000}\.[\w-]+\.[\w-]+", ""),  # a JSON web token
    (r"(?<![0-9A-Fa-f])[0-9A-Fa-f]{64}(?![0-9A-Fa-f])", ""),  # a cluster key
)
_LOOKS = tuple((re.compile(pattern, re.DOTALL), stays) for pattern, stays in _LOOKS_SO)
_VALUE = "|".join(
    (
        r'""".*?"""',
        r"'''.*?'''",
        r"\[[^\]]{0,4000}\]",
        r'(?P<escape>\\+)".*?(?<!\\)(?P=escape)"',  # in JSON within JSON
        r'"(?:\\.|[^"\\\n])*"',
        r"'[^'\n]*'",
        r"[^\s,;&\"'\[\]{}()\\]+",
    )
)
_WITH_VALUE = tuple(
    re.compile(
        rf"(?P<name>{name})(?P<between>\\*[\"']?{between})(?P<value>{_VALUE})", re.IGNORECASE | re.DOTALL
    )
    for name, between in (
        (rf"{_NAME}[\w-]*", r"\s*[=:]\s*"),  # password = "…", "token": "…", SECRET=…
        (rf"(?<![\w-])--?[\w-]{{0,40}}{_NAME}[\w-]*", r"[\s,]+"),  # --password …, also in a list
    )
)
_HARMLESS = {"true", "false", "null", "none", '""', "''", "[]"}


def hider(configurations: Iterable[str]) -> Callable[[str], str]:
    """What hides the secrets of these configurations, and of files that they name, from a text. Blocks."""
    known = {form for text in configurations for secret in _known(text) for form in _forms(secret)}
    patterns = [
        rf"(?<!\w){re.escape(each)}(?!\w)" if len(each) < SHORT else re.escape(each)
        for each in sorted(known, key=len, reverse=True)  # one may be a part of another
    ]
    literal = re.compile("|".join(patterns)) if patterns else None

    def hide(text: str) -> str:
        if literal is not None:
            text = literal.sub(HIDDEN, text)
        for pattern, stays in _LOOKS:
            text = pattern.sub(stays + HIDDEN, text)
        for pattern in _WITH_VALUE:
            text = pattern.sub(_without_value, text)
        return text

    return hide


def _without_value(found: re.Match[str]) -> str:
    name, between, value = found["name"], found["between"], found["value"]
    if name.lower().endswith("_file") or value.lower() in _HARMLESS:
        return found[0]
    quoted = re.search(r"\\*[\"']", value)
    mark = quoted[0] if quoted else '"' if value[0].isdigit() else ""  # a number may stand in JSON
    hidden = f"{mark}{HIDDEN}{mark}"
    return f"{name}{between}[{hidden}]" if value[0] == "[" else f"{name}{between}{hidden}"


def _known(text: str) -> Iterator[str]:
    """The secrets of a configuration. One that isn't TOML hides only what is named or looks like one."""
    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError):
        return
    for key, value in _leaves("", document):
        if _NAMES_FILES.match(key):
            yield from _secret_in(Path(value.partition("=")[2] or value))
        elif _NAMED.search(key):
            yield value
        elif key == "url":  # a webhook's: whoever knows it may post there
            yield urlsplit(value).path


def _leaves(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Each text or number, with the key that it or the list around it has."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _leaves(name, inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _leaves(key, inner)
    elif not isinstance(value, bool):
        yield key, str(value)


def _secret_in(path: Path) -> Iterator[str]:
    try:
        if path.is_file():
            with path.open("rb") as file:
                yield first_line(file.read(LONGEST_LINE)).strip()
    except OSError:  # then nothing here has read it either
        return


def _forms(secret: str) -> Iterator[str]:
    """As it is, in a URL, in JSON, and in JSON within JSON."""
    if len(secret) >= SHORTEST:
        yield from (secret, quote(secret), quote(secret, safe=""))
        for ascii_only in (False, True):
            once = json.dumps(secret, ensure_ascii=ascii_only)[1:-1]
            yield from (once, json.dumps(once, ensure_ascii=ascii_only)[1:-1])
