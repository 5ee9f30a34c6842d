"""Chooses when a process imports: a short query as late as possible, and a daemon at its start.

This module needs only the standard library, so that the kits' helper programs can use it.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import LazyImportType, ModuleType

_PRODUCT = ("agent", "recovery_kits")
# The standard library imports these on first use: to format a traceback, to encode a host name, and to run a
# function in a thread.
_IMPORTED_ON_USE = (
    *("traceback", "ast", "tokenize", "unicodedata", "_suggestions"),
    *("encodings.idna", "concurrent.futures.thread"),
)
# Its lazy imports are the pools of processes and of interpreters, which nothing here uses.
_EXECUTORS = "concurrent.futures"


def defer_imports() -> None:
    """Make the module-level imports lazy in every product module that is imported from now on.

    Libraries and third-party kits import as they declare, because they may rely on an import's side effects.
    The interpreter's mode "all" cannot do that: its filter would also make their `lazy import` eager.
    """
    sys.meta_path.insert(0, _ProductFinder())


class _ProductFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.partition(".")[0] in _PRODUCT else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _DeferringLoader(name, spec.loader.path)
        return spec


class _DeferringLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__lazy_modules__"] = _AllModules()
        super().exec_module(module)


class _AllModules:
    def __contains__(self, name: str) -> bool:
        return True


def complete_imports() -> None:
    """Resolve the standard library's lazy imports, and make those of its other modules eager. This blocks.

    A daemon calls this at its start. Otherwise, its first logged exception would import modules, which fails
    without free descriptors, hangs on a failed disk, and mixes two versions after an upgrade.
    """
    sys.set_lazy_imports("normal")
    sys.set_lazy_imports_filter(lambda importer, *_: _may_import_lazily(importer))
    for name in _IMPORTED_ON_USE:
        import_module(name)
    for name, module in sys.modules.copy().items():
        if not _may_import_lazily(name):
            for attribute, value in vars(module).copy().items():
                if isinstance(value, LazyImportType):
                    getattr(module, attribute)


def _may_import_lazily(module: str) -> bool:
    return module == _EXECUTORS or module.partition(".")[0] not in sys.stdlib_module_names
