"""Keeps the module paths and top-level names of earlier releases importable.

When a released module moves or a top-level name changes, add it to one of the two tables in `_moved.json`:

- "modules" maps a former module to the current one. Both names then refer to the same module object.
- "names" maps a current module to {former name: current name}. A name in another module is "module:name".

That file is read only when a program asks for a module or a name that does not exist. Never reuse an old
module path for something else. The disk server and the relay load this module too, so it may import only
small parts of the standard library.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_PACKAGES = ("agent.", "recovery_kits.")
_REWRITTEN_BY_PYTEST = ("recovery_kits.plugin", "recovery_kits.testing")  # These need pytest's own loader.


@cache
def load_tables() -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    """Return the tables of former modules and of former names."""
    import json  # noqa: PLC0415 (most processes never get here)
    from pathlib import Path  # noqa: PLC0415

    tables = json.loads(Path(__file__).with_suffix(".json").read_bytes())
    return tables["modules"], tables["names"]


def _may_be_former_name(module: ModuleType, name: str) -> bool:
    """Return False for the missing attributes that ordinary imports look up.

    These are special names such as `__path__`, lazy exports, and submodules that are not imported yet.
    """
    if name.startswith("_") or name in vars(module).get("__all__", ()):
        return False
    spec = PathFinder.find_spec(f"{module.__name__}.{name}", vars(module).get("__path__", []))
    return spec is None or spec.origin is None


class _AliasLoader(SourceFileLoader):
    """Loads a former module by putting the current one in its place."""

    def exec_module(self, module: ModuleType) -> None:
        modules, _ = load_tables()
        sys.modules[module.__name__] = import_module(modules[module.__name__])


class _FormerNamesLoader(SourceFileLoader):
    """Loads a module, and lets it resolve its former names (PEP 562)."""

    def exec_module(self, module: ModuleType) -> None:
        def resolve(name: str) -> object:
            if _may_be_former_name(module, name):
                _, names = load_tables()
                if target := names.get(module.__name__, {}).get(name):
                    elsewhere, _separator, current = target.rpartition(":")
                    return getattr(import_module(elsewhere) if elsewhere else module, current)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = resolve
        super().exec_module(module)


class _Finder:
    """The import hook. It leaves the modules of other projects to the standard finders."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith(_PACKAGES) or name in _REWRITTEN_BY_PYTEST:
            return None
        spec, package = PathFinder.find_spec(name, path, target), name.rpartition(".")[0]
        # A former package has the path of the current one, whose files must not be loaded a second time.
        is_in_former_package = getattr(sys.modules.get(package), "__name__", package) != package
        # A spec without an origin is a directory that a move has left behind.
        if spec is None or spec.origin is None or is_in_former_package:
            modules, _ = load_tables()
            return ModuleSpec(name, _AliasLoader(name, __file__)) if name in modules else None
        if isinstance(spec.loader, SourceFileLoader):
            spec.loader = _FormerNamesLoader(name, spec.loader.path)
        return spec


def install() -> None:
    """Install the import hook. The package `agent` calls this when it is imported."""
    sys.meta_path.insert(0, _Finder())
