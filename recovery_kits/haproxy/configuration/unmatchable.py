"""Finds conditions of rules and request classes that no request can meet.

Earlier releases accept these values, so they cause warnings instead of errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from agent.config.schema.balancer_pools import Pool

REJECTED_METHODS = ("TRACE", "CONNECT")  # The frontend rejects these before it evaluates the rules.
_HOST = re.compile(r"(\*\.)?[^.-][^.]*(\.[^.]+)*\.?")


def unmatchable_notes(pool: Pool) -> Iterator[str]:
    """Yield a warning for each path, host and method that can never match."""
    for rule in pool.rules:
        where, settings = f"rule.{rule.name}", rule.settings
        yield from _path_notes(where, settings.paths)
        for host in settings.hosts:
            if not _HOST.fullmatch(host):
                yield (
                    f'{where}.hosts: "{host}" can never match, because it is not a host name. Use a name '
                    'such as "shop.example.com" or "*.example.com".'
                )
        for method in settings.methods:
            if method in REJECTED_METHODS:
                yield (
                    f'{where}.methods: "{method}" can never match, because the load balancer always '
                    "rejects this method with status 405. Remove it."
                )
    for request_class in pool.classes:
        yield from _path_notes(f"class.{request_class.name}", request_class.settings.paths)


def _path_notes(where: str, paths: Sequence[str]) -> Iterator[str]:
    for path in paths:
        if separator := re.search(r"[?#]", path):
            yield (
                f'{where}.paths: "{path}" can never match, because the path of a request ends before '
                f'"{separator[0]}". Use "{path[: separator.start()]}".'
            )
