"""Imports a module that has moved, for test programs that run with both the current code and a release's.

This module imports no product code, because a release's interpreter loads it.
"""

from __future__ import annotations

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
    "agent.system.processes.programs": "agent.system.programs",
}


def import_moved(path: str) -> ModuleType:
    """Import a module by its current path, or by its released path if the product is a release."""
    try:
        return import_module(path)
    except ModuleNotFoundError:
        return import_module(RELEASED_PATHS[path])
