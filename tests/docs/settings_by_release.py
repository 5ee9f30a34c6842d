"""Generator of the last section of docs/reference/toml.md, which lists what an older agent rejects."""

from collections import defaultdict
from collections.abc import Iterator

from agent.config.toml.reader import parameters_of
from agent.core.effects import Kind
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from tests.released.recorders.syntax import declared_tables

_INTRODUCTION = """
## Settings by release

An agent cannot read the settings of a later release. `kage config apply` rejects a change that introduces one
until every node, including each worker, is known to run that release. Remove them before a
[downgrade](../how-to/upgrade.md#downgrade-the-nodes).
"""
_TABLE_HEAD = """The oldest supported release cannot read these settings:

| Place | Settings |
|---|---|
"""


def section() -> str:
    """Return the section as Markdown."""
    rows = defaultdict[str, list[str]](list)
    for place, setting in _settings():
        rows[place].append(setting)
    if not rows:
        return f"{_INTRODUCTION}The oldest supported release can read every setting.\n"
    return (
        _INTRODUCTION
        + _TABLE_HEAD
        + "".join(f"| {place} | {', '.join(sorted(rows[place]))} |\n" for place in sorted(rows))
    )


def _settings() -> Iterator[tuple[str, str]]:
    """Yield the place and the description of each addition."""
    for table, cls in declared_tables():
        for key, parameter in parameters_of(cls).items():
            if parameter.since:
                yield _place(table), f"`{key}`"
            for value, _ in parameter.values_since:
                yield _place(table), f'`{key} = "{value}"`'
    for kind in Kind:
        if kind.since > OLDEST_SUPPORTED_VERSION:
            yield "A destination's `notices`", f"`{kind.value}`"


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
