"""Preferred spellings of the TOML keys that have two spellings.

Both spellings are accepted. The parser converts a preferred spelling to the original one before it reads the
document, because the fields of the model and the configuration digest are based on the original spelling.
"""

from collections.abc import Mapping
from typing import Any

from agent.config.layout import walk_tables
from agent.config.resolve.resources import Kits
from agent.config.toml.reader import parameters_of
from agent.config.toml.values import Problems
from recovery_kits import registry

Aliases = Mapping[str, str]  # The preferred spelling of each original key.


def aliases_of(*classes: Any) -> Aliases:
    """Return the aliases that the fields of one table's classes declare.

    A third-party kit may have a parameter that is named like an alias. The key then belongs to the kit.
    """
    keys = {key: parameter.alias for cls in classes for key, parameter in parameters_of(cls).items()}
    return {key: alias for key, alias in keys.items() if alias and alias not in keys}


def kit_aliases(kind: str) -> Aliases:
    """Return the aliases of an installed kit's own parameters."""
    kit = registry.kits().get(kind)
    return aliases_of(kit.Parameters) if kit else {}


def resolve_aliases(document: dict[str, Any], kits: Kits, problems: Problems) -> None:
    """Convert every key of `document` to its original spelling, in place.

    A table that has both spellings of a key is reported to `problems`. This also records in `problems` how
    to spell each key in messages: as the file does, or in the preferred way if the file lacks the key.
    """
    for where, table, classes in walk_tables(document, kits):
        for original, preferred in aliases_of(*classes).items():
            if original not in table:
                problems.spellings[*where, original] = preferred
                if preferred in table:
                    table[original] = table.pop(preferred)
            elif preferred in table:
                del table[preferred]
                message = f"{preferred} and {original} are two spellings of the same key; remove one of them"
                problems.add((*where, preferred), message)
