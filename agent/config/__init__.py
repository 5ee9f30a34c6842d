"""Parser that turns `cluster.toml` into a validated model and reports all errors with file, line and key.

The package exports `load` and `parse` lazily, because recovery kits import it only for `errors.BadParameter`.
`load` is both a submodule and a callable, because the public Python API has both.

Start at `tables`, which declares the keys, and then read `load`.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path

    from agent.config import load
    from agent.config.load import parse
    from agent.config.model import Config

__all__ = ["load", "parse"]


class _CallableLoadModule(ModuleType):
    """Module type of `agent.config.load`, which forwards a call of the module to its `load` function."""

    def __call__(self, path: Path, kits: Any) -> Config:
        config: Config = self.load(path, kits)
        return config


class _ConfigPackage(ModuleType):
    """Module type of the `agent.config` package, which imports `load` and `parse` on first access."""

    def __getattr__(self, name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = import_module("agent.config.load")
        return module if name == "load" else module.parse

    def __setattr__(self, name: str, value: object) -> None:
        # Every form of import binds the submodule through this method, so the module is always made callable.
        if name == "load" and isinstance(value, ModuleType):
            value.__class__ = _CallableLoadModule
        super().__setattr__(name, value)


sys.modules[__name__].__class__ = _ConfigPackage
