"""Removes secrets from the files of a support bundle.

Configurations are masked by their structure (see `agent.config.redaction`). All other text is searched for
the masked values, and for the contents of the secret files that the configurations name.

Invariants:
- The secrets of earlier configurations are removed too, because logs outlive a configuration.
- Valid JSON stays valid JSON, and valid TOML stays valid TOML.
"""

import os
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.config.redaction import encodings, find_secrets, leaves, longest_first, redact, redact_toml
from agent.config.toml.reader import Table
from agent.reconfig.history import HISTORY_FILE, Version
from agent.storage.documents import inspect_document
from agent.system.text import decode_text
from recovery_kits.registry import kits

MAX_SECRET_FILE_BYTES = 4_096
_SECRET_FILE_KEYS = {"key_file", "password_file", "secret_file", "secrets"}
_SECRET_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_JSON_STRING = re.compile(r'"((?:[^"\\\n]++|\\.)*+)("\s*:|"|$)', re.MULTILINE)  # It may be cut off.


def make_redactor(configurations: Iterable[str], state_dir: Path | None = None) -> Callable[[str], str]:
    """Return a function that removes the secrets of TOML configurations from a text.

    The configuration history in `state_dir` is included. Performs blocking disk I/O.
    """
    secrets = set(encodings(os.environ.get(name, "") for name in _SECRET_VARIABLES))
    for text in {*configurations, *(_earlier_configurations(state_dir) if state_dir else ())}:
        with suppress(ValueError, RecursionError):  # An agent cannot have used a file that is not TOML.
            document = tomllib.loads(text.removeprefix("\ufeff"))
            secrets.update(find_secrets(document, kits()), encodings(_file_secrets(document)))
    return partial(redact, secrets=longest_first(secrets))


def redact_file(name: str, text: str, redact_text: Callable[[str], str]) -> str:
    """Redact one file of the bundle according to its format. Raise ValueError if a TOML file is invalid."""
    if name.endswith(".toml"):
        return redact_toml(text.removeprefix("\ufeff"), kits())
    if not name.endswith((".json", ".jsonl")):
        return redact_text(text)

    def redact_value(string: re.Match[str]) -> str:
        return string[0] if string[2].endswith(":") else f'"{redact_text(string[1])}{string[2]}'

    return "\n".join(
        line if redact_text(line) == line else _JSON_STRING.sub(redact_value, line)
        for line in text.split("\n")
    )


def _earlier_configurations(state_dir: Path) -> list[str]:
    versions = inspect_document(state_dir / HISTORY_FILE, list[Version]).content or []
    return [version.text for version in versions]


def _file_secrets(document: Table) -> Iterator[str]:
    """Yield each line of the secret files that a configuration names, as `PATH` or as `OPTION=PATH`."""
    for where, value in leaves(document):
        if _SECRET_FILE_KEYS.intersection(where[-2:]) and isinstance(value, str):
            path = Path(value if value.startswith("/") else value.partition("=")[2])
            with suppress(OSError, ValueError):  # The collected output cannot quote an unreadable file.
                if path.is_file():
                    with path.open("rb") as file:
                        content = decode_text(file.read(MAX_SECRET_FILE_BYTES), "replace")
                    yield from (line.strip() for line in content.splitlines())
