"""Imports a module that has moved, for test programs that run with both the current code and a release's.

This module imports no product code, because a release's interpreter loads it.
"""

from importlib import import_module
from types import ModuleType

# The path in the releases by current path. Add an entry when you move a module that such a program imports.
RELEASED_PATHS = {
    "agent.api.requests.hosts": "agent.services.hosts.messages",
    "agent.guided.hosts.system": "agent.services.hosts.system",
    "agent.protect.cluster": "agent.cli.guided.protect.cluster",
    "agent.protect.data.storage": "agent.cli.guided.protect.storage",
    "agent.protect.tables": "agent.cli.guided.protect.tables",
    "agent.protect.unprotect.inventory": "agent.cli.guided.unprotect.inventory",
    "agent.readiness.comparison.fingerprint": "agent.runtime.fingerprint",
    "agent.readiness.comparison.history": "agent.runtime.comparison.history",
    "agent.readiness.comparison.scope": "agent.runtime.comparison.scope",
    "agent.readiness.essentials.code": "agent.runtime.essentials.code",
    "agent.readiness.files.disk": "agent.services.config_files.disk",
    "agent.readiness.schedule": "agent.runtime.readiness_schedule",
    "agent.system.processes.programs": "agent.system.programs",
}


def import_moved(path: str) -> ModuleType:
    """Import a module by its current path, or by its released path if the product is a release."""
    try:
        return import_module(path)
    except ModuleNotFoundError:
        return import_module(RELEASED_PATHS[path])


def render_import(path: str) -> str:
    """Return the source code of the same import, for a program on a host that has no copy of the tests.

    The code binds the module to the last component of its current path.
    """
    name = path.rpartition(".")[2]
    return (
        f"try:\n    import {path} as {name}\n"
        f"except ModuleNotFoundError:\n    import {RELEASED_PATHS[path]} as {name}"
    )
