"""Record the signatures of the public Python API, in python_api.json."""

import json
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from recovery_kits.registry import BUILT_IN
from tests.released.signatures import describe, is_product_code

MODULES = (
    "agent.api.client",
    "agent.api.errors",
    "agent.api.reports",
    "agent.aws",
    "agent.cli.parser",
    "agent.config",
    "agent.core.enums",
    "agent.core.states",
    "recovery_kits.contract",
    "recovery_kits.plugin",
    "recovery_kits.testing",
    *(f"recovery_kits.{kit.replace('-', '_')}" for kit in BUILT_IN),
)
SINGLE_NAMES = {
    "agent.cli.main": ["main"],
    "agent.config.errors": ["BadParameter", "ConfigError"],
    "agent.config.toml.host_port": ["HostPort"],
    "agent.config.load": ["load", "parse"],
    "agent.config.toml.values": ["Duration"],
}


def public_names(module: ModuleType) -> list[str]:
    """Return `__all__`, or else the classes and functions that the module or its submodules define."""
    if hasattr(module, "__all__"):
        return sorted(module.__all__)
    return sorted(
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and is_product_code(value)
        and f"{value.__module__}.".startswith(f"{module.__name__}.")
    )


def main(folder: Path) -> None:
    """Write python_api.json, one name per line. A module that the release does not have is omitted."""
    sections = []
    for path in sorted((*MODULES, *SINGLE_NAMES)):
        if find_spec(path) is None:
            print(f"{folder.name} has no module {path}")
            continue
        module = import_module(path)
        names = SINGLE_NAMES.get(path) or public_names(module)
        lines = (f" {json.dumps(name)}: {json.dumps(describe(getattr(module, name)))}" for name in names)
        sections.append(f"{json.dumps(path)}: {{\n" + ",\n".join(lines) + "\n}")
    (folder / "python_api.json").write_text("{\n" + ",\n".join(sections) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
