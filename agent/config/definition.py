"""The part of a configuration on which the plan of a guided operation depends."""

import tomllib
from typing import Any, NamedTuple


class Definition(NamedTuple):
    """The nodes of a hierarchy, and the table of each of its resources."""

    nodes: list[str]
    resources: dict[str, Any]


def read_definition(text: str, hierarchy: str) -> Definition:
    """Return a hierarchy's definition in a valid configuration. It is empty if there is no such hierarchy."""
    table = tomllib.loads(text.removeprefix("\ufeff")).get("hierarchy", {}).get(hierarchy, {})
    return Definition(table.get("nodes", []), table.get("resource", {}))
