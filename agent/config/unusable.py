"""Finds values that have the right type but cannot work, such as an unknown option of an NFS export.

An existing file must keep loading, so these values cause notes instead of errors. A form refuses a new one.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from agent.config.layout import find_tables, walk_tables
from agent.config.resolve.resources import Kits
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import Table, parameters_of
from agent.config.toml.spelling import InvalidValueError
from agent.config.toml.typed import parse_copy_region
from agent.config.toml.values import Problems


class Unusable(NamedTuple):
    """The key path of a value that cannot work, and the reason with its remedy."""

    where: KeyPath
    message: str


def find_unusable(document: Table, kits: Kits, host_region: str | None = None) -> Iterator[Unusable]:
    """Yield each value or item of a list that cannot work. The document may be invalid.

    `host_region` is the region of this instance, which is the cluster's unless the document names one.
    """
    for where, table, classes in walk_tables(document, kits):
        for cls in classes:
            for key, parameter in parameters_of(cls).items():
                if parameter.rule is not None and key in table:
                    yield from _check((*where, key), table[key], parameter.rule.check)
    aws = next((table for _, table in find_tables(document, "aws")), {})
    region = aws.get("region", host_region)
    for where, backup in find_tables(document, "hierarchy.*.backup"):
        if backup.get("copy_to") == region:  # The reader reports a value that is not a region.
            yield from _check((*where, "copy_to"), region, partial(parse_copy_region, own_region=region))


def notes(document: Table, kits: Kits, problems: Problems) -> Iterator[str]:
    """Yield a note, with its line, for each value of a valid file that cannot work."""
    for where, message in find_unusable(document, kits):
        yield f"line {problems.line_of(where)}: {show_key(problems.spelled(where))}: {message}"


def _check(where: KeyPath, value: object, check: Callable[[str], object]) -> Iterator[Unusable]:
    for item in value if isinstance(value, list) else [value]:
        if isinstance(item, str):
            try:
                check(item)
            except InvalidValueError as error:
                yield Unusable(where, str(error))
