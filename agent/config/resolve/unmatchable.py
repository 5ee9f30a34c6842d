"""Finds conditions of rules and request classes that no request can meet.

An existing file must keep loading, so these values cause warnings instead of errors.
"""

import re
from collections.abc import Iterator

from agent.config.schema.rules import REJECTED_METHODS
from agent.config.toml.positions import show_key
from agent.config.toml.reader import Table, subtables
from agent.config.toml.values import Problems

_HOST = re.compile(r"(\*\.)?[^.-][^.]*(\.[^.]+)*\.?")


def notes(document: Table, problems: Problems) -> Iterator[str]:
    """Yield a warning, with its line, for each path, host and method in a valid file that can never match."""
    for kind in ("rule", "class"):
        for name, table in subtables(document, kind, "NAME", where=(), problems=problems).items():
            for key, value, reason in _unmatchable(table):
                line, where = problems.line_of((kind, name, key)), show_key((kind, name, key))
                yield f'line {line}: {where}: "{value}" can never match, because {reason}'


def _unmatchable(table: Table) -> Iterator[tuple[str, str, str]]:
    """Yield the key, the value, and the reason with its remedy."""
    for path in table.get("paths", ()):
        if separator := re.search(r"[?#]", path):
            remedy = f'Use "{path[: separator.start()]}".'
            yield "paths", path, f'the path of a request ends before "{separator[0]}". {remedy}'
    for host in table.get("hosts", ()):
        if not _HOST.fullmatch(host):
            remedy = 'Use a name such as "shop.example.com" or "*.example.com".'
            yield "hosts", host, f"it is not a host name. {remedy}"
    for method in table.get("methods", ()):
        if method in REJECTED_METHODS:
            yield "methods", method, "the load balancer always rejects it with status 405. Remove it."
