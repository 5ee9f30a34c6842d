"""The syntax that the previous release cannot read, with the protocol version that introduced each item.

An agent rejects a file with a key, kit or notice kind that it does not know. A change that introduces one is
therefore rejected while an older node is in the cluster (`ChangeValidator.check_readable_everywhere`).
Declare a new key with `since` on its field, and a new value with `values_since`. Use the number that
`agent.core.protocol_version.CURRENT_VERSION` has at that time. Delete the declaration when
`OLDEST_SUPPORTED_VERSION` reaches that number.
"""

from typing import Any

from agent.config.layout import find_tables, walk_tables
from agent.config.resolve.resources import Kits
from agent.config.toml.positions import show_key
from agent.config.toml.reader import parameters_of
from agent.core.effects import Kind
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from recovery_kits import registry

# The protocol version of each earlier release, by its major and minor number.
RELEASED_VERSIONS: dict[tuple[int, ...], int] = {
    (0, 1): 1,
    (0, 2): 2,
    (0, 3): 3,
    (0, 4): 4,
    (0, 5): 5,
    (0, 6): 6,
    (0, 7): 7,
    (0, 8): 8,
}


def find_additions(document: dict[str, Any], kits: Kits | None = None) -> dict[str, int]:
    """Return each new key, value, kit or notice kind in `document`, with its protocol version."""
    found = dict[str, int]()
    for where, table, classes in walk_tables(document, registry.kits() if kits is None else kits):
        declared = (item for cls in classes for item in parameters_of(cls).items() if item[0] in table)
        for key, parameter in declared:
            if parameter.since:
                found[show_key((*where, key))] = parameter.since
            given = table[key] if isinstance(table[key], list) else [table[key]]
            found |= {
                f'{key} = "{value}"': since for value, since in parameter.values_since if value in given
            }
    for _, destination in find_tables(document, "notify.*"):
        kinds = destination.get("notices", ())
        found |= {
            f'notices = ["{kind.value}"]': kind.since
            for kind in Kind
            if kind.value in kinds and kind.since > OLDEST_SUPPORTED_VERSION
        }
    return found
