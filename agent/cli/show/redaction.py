"""Replaces secrets with `(hidden)` in text that leaves the host, such as a support bundle.

A secret is not detected if neither its name nor its value matches a known pattern.

Invariants:
- A secret that the configuration contains, or reads from a file, does not appear in redacted text, whether
  verbatim, URL-quoted or JSON-escaped.
- Text that only looks like a secret (a key, a token, a password in a URL) is redacted too.
- Valid JSON stays valid JSON, and valid TOML stays valid TOML.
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
# A shorter secret is redacted only next to its name, because it would match inside ordinary words.
MIN_SECRET_LENGTH = 4
MIN_SUBSTRING_LENGTH = 8  # A secret shorter than this is redacted only where it is a whole word.
MAX_LINE_BYTES = 4_096  # Bytes read from a secret file, whose first line is the secret.

_SENSITIVE_NAME = r"(?:passw(?:or)?d|passphrase|secret|token|(?:api|access|private)[_-]?key|credential)"
_SECRET_KEY = re.compile(rf"{_SENSITIVE_NAME}s?\Z", re.IGNORECASE)
# Configuration keys that name secret files.
_SECRET_FILE_KEY = re.compile(r"(?:(?:password|secret)_file|secrets)\Z")
# Pairs of a pattern that matches a secret and the part of the match to keep. The repetitions are bounded so
# that matching time stays linear in the length of the text.
_SECRET_PATTERN_SOURCES = (
    (r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", ""),
    (r"(://)[^\s\"'<>/]{1,2000}@", r"\1"),  # https://user:password@host
    (r"(://[^\s\"'<>?]{1,2000}\?)[^\s\"'<>\\]+", r"\1"),  # https://host/path?token=…
    (r"(B(?:earer|asic) +)[\w.~+/=-]{8,}", r"\1"),
    (r"A[KS]IA[A-Z0-9]{16}", ""),  # An AWS access key id.
    (r"eyJ[\w-]{8,2000}\.[\w-]+\.[\w-]+", ""),  # A JSON web token.
    (r"(?<![0-9A-Fa-f])[0-9A-Fa-f]{64}(?![0-9A-Fa-f])", ""),  # A cluster key.
)
_SECRET_PATTERNS = tuple(
    (re.compile(pattern, re.DOTALL), prefix) for pattern, prefix in _SECRET_PATTERN_SOURCES
)
_VALUE = "|".join(
    (
        r'""".*?"""',
        r"'''.*?'''",
        r"\[[^\]]{0,4000}\]",
        r'(?P<escape>\\+)".*?(?<!\\)(?P=escape)"',  # A quoted string in JSON that is nested in a JSON string.
        r'"(?:\\.|[^"\\\n])*"',
        r"'[^'\n]*'",
        r"[^\s,;&\"'\[\]{}()\\]+",
    )
)
_NAME_VALUE_PATTERNS = tuple(
    re.compile(
        rf"(?P<name>{name})(?P<between>\\*[\"']?{between})(?P<value>{_VALUE})", re.IGNORECASE | re.DOTALL
    )
    for name, between in (
        (rf"{_SENSITIVE_NAME}[\w-]*", r"\s*[=:]\s*"),  # password = "…", "token": "…", SECRET=…
        (rf"(?<![\w-])--?[\w-]{{0,40}}{_SENSITIVE_NAME}[\w-]*", r"[\s,]+"),  # --password …, also in a list
    )
)
_NON_SECRET_VALUES = {"true", "false", "null", "none", '""', "''", "[]"}


def make_redactor(configurations: Iterable[str]) -> Callable[[str], str]:
    """Return a function that redacts secrets from a text, including those of the given TOML configurations.

    Performs blocking disk I/O to read the secret files that the configurations name.
    """
    secrets = {
        form for text in configurations for secret in _config_secrets(text) for form in _encodings(secret)
    }
    patterns = [
        rf"(?<!\w){re.escape(secret_form)}(?!\w)"
        if len(secret_form) < MIN_SUBSTRING_LENGTH
        else re.escape(secret_form)
        # Longest first, because one secret may contain another.
        for secret_form in sorted(secrets, key=len, reverse=True)
    ]
    literal = re.compile("|".join(patterns)) if patterns else None

    def redact(text: str) -> str:
        if literal is not None:
            text = literal.sub(HIDDEN, text)
        for pattern, prefix in _SECRET_PATTERNS:
            text = pattern.sub(prefix + HIDDEN, text)
        for pattern in _NAME_VALUE_PATTERNS:
            text = pattern.sub(_redact_value, text)
        return text

    return redact


def _redact_value(match: re.Match[str]) -> str:
    name, between, value = match["name"], match["between"], match["value"]
    if name.lower().endswith("_file") or value.lower() in _NON_SECRET_VALUES:
        return match[0]
    quoted = re.search(r"\\*[\"']", value)
    # Quote the replacement for a number, so that JSON stays valid.
    delimiter = quoted[0] if quoted else '"' if value[0].isdigit() else ""
    hidden = f"{delimiter}{HIDDEN}{delimiter}"
    return f"{name}{between}[{hidden}]" if value[0] == "[" else f"{name}{between}{hidden}"


def _config_secrets(text: str) -> Iterator[str]:
    """Yield the secrets that a configuration contains or reads from files.

    If the text is not valid TOML, nothing is yielded, and only redaction by name and by pattern applies.
    """
    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError):
        return
    for key, value in _leaves("", document):
        if _SECRET_FILE_KEY.match(key):
            yield from _read_secret_file(Path(value.partition("=")[2] or value))
        elif _SECRET_KEY.search(key):
            yield value
        elif key == "url":  # A webhook's URL path is a secret, because anyone who knows it can post.
            yield urlsplit(value).path


def _leaves(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield (key, value as text) for each non-boolean scalar in a TOML value.

    The items of a list are yielded with the key of the list.
    """
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _leaves(name, inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _leaves(key, inner)
    elif not isinstance(value, bool):
        yield key, str(value)


def _read_secret_file(path: Path) -> Iterator[str]:
    try:
        if path.is_file():
            with path.open("rb") as file:
                yield first_line(file.read(MAX_LINE_BYTES)).strip()
    except OSError:  # If the file is unreadable, the collected output cannot contain its secret either.
        return


def _encodings(secret: str) -> Iterator[str]:
    """Yield each form in which a secret may appear: verbatim, URL-quoted, JSON-escaped once or twice."""
    if len(secret) >= MIN_SECRET_LENGTH:
        yield from (secret, quote(secret), quote(secret, safe=""))
        for ascii_only in (False, True):
            once = json.dumps(secret, ensure_ascii=ascii_only)[1:-1]
            yield from (once, json.dumps(once, ensure_ascii=ascii_only)[1:-1])
