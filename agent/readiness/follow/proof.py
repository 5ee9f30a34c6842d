"""Decides, on the owner, whether the application has been seen to work with its changed files.

The status change time of a file cannot be set, so a start that is later has read its current contents,
unless a directory above the file was replaced; see `placements`.

Invariants:
- A change is proved only if each of its readers has loaded it, and has passed a check since.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from agent.core.enums import Health, Outcome
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import Phrase, message
from agent.executor.activity import ActivityLog
from agent.executor.checks.probe import build_probes
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.follow import loads
from agent.readiness.follow.coverage import Coverage, Reader
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Kit, Run
from recovery_kits.databases.kit import DatabaseKit
from recovery_kits.linux.connections import DynamicAddresses

SETTLE_S = 3.0  # An application may exit a moment after it has started with bad settings.
# A reload does not read these files, which define the unit and its environment.
_ISSUED = ("/etc/letsencrypt/live/", "/etc/letsencrypt/archive/")
_READ_AT_START = re.compile(
    r"/etc/(systemd|default|sysconfig|init\.d)/.*|.*/(environment|envvars|pg_ctl\.conf)|.*\.env"
)


class Prover:
    """Collects the evidence for the changes on this node."""

    def __init__(
        self,
        context: ServiceContext,
        run: Run,
        activity: ActivityLog,
        kits: Callable[[], Mapping[Tag, Kit[Any]]],
    ) -> None:
        self._context = context
        self._run = run
        self._activity = activity
        self._kits = kits

    async def find_gap(
        self, name: HierarchyId, coverage: Coverage, changed_at: Mapping[str, float]
    ) -> Phrase | None:
        """Return the evidence that is missing for the files that were changed at the given times, or None."""
        by_reader = defaultdict[Reader, dict[str, float]](dict)
        for path, readers in (await asyncio.to_thread(_find_readers, coverage, changed_at)).items():
            if not readers:
                return message("follow-no-reader", item=path)
            for reader in readers:
                by_reader[reader][path] = changed_at[path]
        for reader, changes in by_reader.items():
            if gap := await self._find_gap_of(reader, changes):
                return gap
        return await self._find_failing_check(name)

    async def find_versions(self, packages: PackageDatabase, coverage: Coverage) -> dict[str, str]:
        """Return the versions of the packages of the application's settings and of its running programs."""
        instances = [await self._inspect(reader) for reader in coverage.sources.readers]
        return await find_package_versions(packages, coverage, instances)

    async def find_pids(self, coverage: Coverage) -> set[int]:
        """Return the processes of the application."""
        instances = [await self._inspect(reader) for reader in coverage.sources.readers]
        return {pid for instance in instances for pid in (instance.main_pid, *instance.pids) if pid}

    async def find_moving_addresses(self) -> set[str]:
        """Return the addresses that move with a resource although its parameters do not name them."""
        kits = [
            kit
            for kit in self._kits().values()
            if isinstance(kit, DynamicAddresses) and not kit.is_behind_nat
        ]
        return {str(address) for kit in kits for address in await asyncio.to_thread(kit.current_addresses)}

    async def _inspect(self, reader: Reader) -> loads.Instance:
        if reader.unit:
            return await loads.inspect_unit(self._run, reader.unit)
        kit = self._kits().get(reader.tag)
        processes = kit.server.main_processes() if isinstance(kit, DatabaseKit) else []
        if not processes:
            return loads.Instance()
        pid = min(processes, key=lambda process: process.since).pid
        return loads.Instance(await asyncio.to_thread(loads.start_time, pid), pid)

    async def _find_gap_of(self, reader: Reader, changes: Mapping[str, float]) -> Phrase | None:
        instance = await self._inspect(reader)
        gap, loaded_at = await find_load_gap(self._run, instance, reader.unit or reader.tag, changes)
        if gap:
            return gap
        check = self._activity.checks.get(reader.tag)
        if check is None or check.time - check.took_ms / 1_000 < loaded_at + SETTLE_S:
            return message("follow-unchecked", tag=reader.tag)
        return None

    async def _find_failing_check(self, name: HierarchyId) -> Phrase | None:
        """Run the health checks, because a resource's result hides their first failures."""
        config = self._context.config
        specs = (spec for spec in config.cluster.hierarchies if spec.name == name)
        tags = [resource.tag for spec in specs for resource in spec.resources]
        probes = build_probes(config, {tag: kit for tag, kit in self._kits().items() if tag in tags})
        for tag in tags:
            check = self._activity.checks.get(tag)
            probe = probes.get(tag)
            if probe is not None and probe.tracked:
                continue
            if (check and check.outcome != Outcome.OK.value) or (
                probe and (await probe.run()).health is not Health.OK
            ):
                return message("follow-unchecked", tag=tag)
        return None


async def find_package_versions(
    packages: PackageDatabase, coverage: Coverage, instances: Iterable[loads.Instance]
) -> dict[str, str]:
    """Return the versions of the packages of the settings in `coverage` and of the instances' programs."""
    # No package has certbot's files, of which there may be too many for one query.
    paths = {path for path in (*coverage.covered, *coverage.offered) if not path.startswith(_ISSUED)}
    for instance in instances:
        if instance.main_pid:
            with suppress(OSError):  # The process has exited, which the proof notices.
                paths.add(str(await asyncio.to_thread(loads.executable_of, instance.main_pid)))
    await packages.refresh()
    names = set((await packages.owners(sorted(paths))).values())
    installed = await packages.installed() if names else {}
    return {name: installed[name].version for name in sorted(names) if name in installed}


async def find_load_gap(
    run: Run, instance: loads.Instance, subject: str, changes: Mapping[str, float]
) -> tuple[Phrase | None, float]:
    """Return the reason why an instance has not loaded changed files or None, and the time of its load."""
    started_at = instance.started_at
    unread = sorted((path for path in changes if changes[path] >= started_at), key=changes.__getitem__)
    if instance.has_stale_unit:
        unread += [path for path in changes if path.startswith("/etc/systemd/")]
    if not unread:
        return None, started_at
    needs_start = [path for path in unread if _READ_AT_START.fullmatch(path)]
    latest = unread[-1]
    reload = None if needs_start else await loads.find_reload(run, instance, changes[latest])
    if reload is None:
        item = (needs_start or unread)[-1]
        if instance.reloaded_at > changes[latest]:
            return message("follow-untested", unit=subject, item=item), started_at
        return message("follow-not-started", unit=subject, item=item), started_at
    if not reload.is_valid:
        return message("follow-invalid", unit=subject), started_at
    if reload.at <= changes[latest]:
        return message("follow-not-loaded", unit=subject, item=latest), started_at
    return None, reload.at


def _find_readers(coverage: Coverage, paths: Collection[str]) -> dict[str, list[Reader]]:
    return {path: coverage.readers_of(path) for path in paths}
