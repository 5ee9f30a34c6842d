"""Record the keys of cluster.toml and the fixed values that each key accepts, in syntax.json."""

import json
import sys
from enum import Enum
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from agent.config.toml.reader import parameters_of
from recovery_kits.registry import BUILT_IN, kits
from tests.released.recorders.files import FIXED


def choices(hint: Any) -> list[Any]:
    """Return the literals and enum values within a type."""
    if get_origin(hint) is Literal:
        return list(get_args(hint))
    if isinstance(hint, type) and issubclass(hint, Enum):
        return [member.value for member in hint]
    return [choice for inner in get_args(hint) for choice in choices(inner)]


def declared_tables() -> list[tuple[str, Any]]:
    """Return each class that declares keys, with its table. The table of a kit's parameters is "kit NAME"."""
    of_kits = [(f"kit {name}", kits()[name].Parameters) for name in BUILT_IN]
    kit_types = {kind for _, kind in of_kits}
    others = [(table, kind) for table, kinds in FIXED.items() for kind in kinds if kind not in kit_types]
    return [*others, *of_kits]


def syntax() -> dict[str, dict[str, list[Any]]]:
    """Return the keys of each table with their choices."""
    found = dict[str, dict[str, list[Any]]]()
    for table, kind in declared_tables():
        keys = found.setdefault(table, {})
        for key, parameter in parameters_of(kind).items():
            keys.setdefault(key, []).extend(choices(parameter.hint))
    return found


def main(folder: Path) -> None:
    """Write syntax.json, one table per line."""
    lines = (f"{json.dumps(table)}: {json.dumps(keys)}" for table, keys in syntax().items())
    (folder / "syntax.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
