"""Finds the entries that `kage protect` writes into a new hierarchy's keys `compare` and `uses`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

from agent.cli.guided.protect.application import Application
from agent.cli.guided.steps import StepError
from agent.executor.data_placement import links_of
from agent.runtime.comparison.discovery import discover, discover_by_data
from agent.runtime.comparison.packages import PackageDatabase
from agent.runtime.comparison.scope import Scope, selects
from agent.runtime.comparison.usage import Observer, entries_for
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


def data_entries(named: Sequence[Path], moving: Iterable[Path]) -> list[str]:
    """Return the links that lead to the `named` data directories, and the settings of their packages."""
    scope = Scope(moving=list(moving))
    directories = {str(spelling) for path in named for spelling in (path.absolute(), path.resolve())}
    try:
        links = [link.path for path in named for link in links_of(path.absolute())]
        settings = asyncio.run(discover_by_data(PackageDatabase(run_async), directories, scope))
    except (HostError, *QUERY_ERRORS) as error:
        raise StepError(f"cannot find the application's configuration files: {error}") from error
    return [str(path) for path in (*links, *settings) if not scope.moves(path.parent)]


def used_entries(application: Application, observer: Observer, moving: Iterable[str]) -> list[str]:
    """Return what an application is known or has been seen to use, unless another entry selects it."""
    observed = entries_for(observer.files(), Scope(moving=list(map(Path, moving))))
    names = {*application.uses, *map(str, observed)}
    return sorted(name for name in names if not selects([*application.compare, *(names - {name})], name))
