"""Generator of the last section of docs/reference/toml.md, which lists the settings of each release."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from agent.config.schema import health_check
from agent.config.toml.reader import parameters_of
from agent.core.effects import Kind
from agent.core.protocol_version import (
    FIRST_CHECKED_VERSION,
    HEALTH_CHECK_VERSION,
    KEY_ALIASES,
    RECORDS_SINCE,
)
from packages.version import VERSION
from tests.released.checkout import VERSIONS, recorded
from tests.released.recorders.syntax import declared_tables

_INTRODUCTION = """
## Settings by release

An agent cannot read the settings of a later release. `kage config apply` rejects a change that introduces one
until every node, including each worker, is known to run that release. Remove them before a
[downgrade](../how-to/upgrade.md#downgrade-the-nodes). The table lists the additions since 0.2.0.

| Release | Place | Settings |
|---|---|---|
"""


def section() -> str:
    """Return the section as Markdown, with the newest release first."""
    rows = defaultdict[tuple[int, str], list[str]](list)
    for since, place, setting in _settings():
        rows[since, place].append(setting)
    return _INTRODUCTION + "".join(
        f"| {_release(since)} | {place} | {', '.join(sorted(rows[since, place]))} |\n"
        for since, place in sorted(rows, key=lambda row: (-row[0], row[1]))
    )


def _settings() -> Iterator[tuple[int, str, str]]:
    """Yield the protocol version, the place and the description of each addition."""
    for table, cls in declared_tables():
        for key, parameter in parameters_of(cls).items():
            if parameter.since:
                yield parameter.since, _place(table), f"`{key}`"
            for value, since in parameter.values_since:
                yield since, _place(table), f'`{key} = "{value}"`'
    yield HEALTH_CHECK_VERSION, _place("resource"), f"`{health_check.KEY}`"
    yield RECORDS_SINCE, _place("unprotected.*"), "The whole table"
    for kind in Kind:
        if kind.since >= FIRST_CHECKED_VERSION:
            yield kind.since, "A destination's `notices`", f"`{kind.value}`"
    yield KEY_ALIASES, "Any table", 'The preferred spelling of each key that is "also spelled" in another way'
    yield 3, _place("pool.*"), "names of hosts in `members`"
    yield 3, _place("rule.*"), "wildcards in `hosts`"


def _place(table: str) -> str:
    match table.replace("hierarchy.*.resource.*", "resource").replace("resource.", "resource ").split():
        case ["kit", kit]:
            return f"A resource of the `{kit}` kit"
        case ["resource"]:
            return "Any resource"
        case ["resource", inner]:
            return f"A resource's `{inner}`"
        case _:
            return f"`[{table.replace('*', 'NAME')}]`"


def _release(protocol_version: int) -> str:
    """Return the first release that has `protocol_version`."""
    for commit, version in VERSIONS.items():
        if recorded(commit, "vocabulary.json")["vocabulary"] >= protocol_version:
            return version
    return VERSION.removesuffix(".dev")
