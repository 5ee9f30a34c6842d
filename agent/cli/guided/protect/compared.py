"""Finds the entries that `kage protect` writes into a new hierarchy's `compare` key."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

from agent.cli.guided.steps import StepError
from agent.runtime.comparison.discovery import discover
from agent.runtime.comparison.packages import PackageDatabase
from agent.runtime.comparison.scope import Scope
from agent.services.hosts.messages import HostError
from agent.services.hosts.system import run_async
from recovery_kits.systemd.unit import QUERY_ERRORS


def compare_entries(units: Iterable[str], moving: Iterable[Path | str] = ()) -> list[str]:
    """Return the configuration of `units` on this host, except what is below the `moving` directories."""
    scope = Scope(moving=[Path(directory) for directory in moving])
    try:
        application = asyncio.run(discover(run_async, PackageDatabase(run_async), units, scope))
    except (HostError, *QUERY_ERRORS) as error:
        raise StepError(f"cannot find the application's configuration files: {error}") from error
    return [str(entry) for entry in application.entries]
