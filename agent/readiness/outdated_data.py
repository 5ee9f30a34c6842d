"""Reports packaged files in the replicated data that are older than the owner's installed package."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.api.reports.readiness_checks import CheckId
from agent.core.effects import Kind
from agent.core.enums import Phase
from agent.core.ids import HierarchyId
from agent.core.text.phrases import message
from agent.i18n import in_english
from agent.readiness.comparison.packaged_data import find_outdated, find_packaged_files, find_spellings
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import Scope
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner
from recovery_kits.contract import CommandFailed, Finding

POLL_INTERVAL_S = 5.0
DATABASE_INTERVAL_S = 60.0  # An installation on the owner rarely leaves outdated files, so this is enough.
INTERVAL_S = 3_600.0  # The files are read again after this time, even if nothing is known to have changed.
DISK_TIMEOUT_S = 60.0


class OutdatedDataMonitor:
    """Keeps a condition for each package whose upgrade has not reached the data of a local hierarchy."""

    def __init__(
        self,
        context: ServiceContext,
        packages: PackageDatabase,
        roots_of: Callable[[str], Sequence[Path]],
        set_notes: Callable[[Mapping[HierarchyId, Sequence[Finding]]], object],  # for `kage ready`
    ) -> None:
        self._context = context
        self._packages = packages
        self._roots_of = roots_of
        self._set_notes = set_notes
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._reported = set[str]()  # the subjects of the conditions
        self._basis: object = None  # the running hierarchies and the configuration at the last poll
        self._polled_at = float("-inf")
        self._checked: object = None  # the basis and the package database's stamp at the last check
        self._checked_at = float("-inf")

    async def run(self) -> None:
        """Check the data after each start and each installation, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(CommandFailed, OSError):  # The conditions stay as they are until the next attempt.
                await self.poll()

    async def poll(self) -> None:
        """Update the conditions if they may be obsolete. May raise CommandFailed or OSError."""
        context = self._context
        now = context.clock.monotonic()
        running = [spec.name for spec in context.config.cluster.hierarchies if self._is_running(spec.name)]
        basis = (running, context.config.digest)
        if basis == self._basis and not self._reported and now - self._polled_at < DATABASE_INTERVAL_S:
            return
        self._basis = basis
        self._polled_at = now
        roots = {name: found for name in running if (found := self._roots_of(name))}
        if roots:
            await self._packages.refresh()
        state = (basis, self._packages.stamp)
        interval_s = DATABASE_INTERVAL_S if self._reported else INTERVAL_S
        if state != self._checked or now - self._checked_at >= interval_s:
            await self._check(roots)
            self._checked = state
            self._checked_at = now

    def _is_running(self, name: HierarchyId) -> bool:
        return self._context.cluster.phase_on(self._context.me, name) is Phase.RUNNING

    async def _check(self, roots: Mapping[HierarchyId, Sequence[Path]]) -> None:
        config = self._context.config
        directories = {
            name: await self._disk.run(partial(find_spellings, paths, config.uses.get(name, ())))
            for name, paths in roots.items()
        }
        # One query serves all hierarchies, because it reads the file list of every package.
        packaged = await find_packaged_files(self._packages, set[str]().union(*directories.values()))
        found = dict[tuple[HierarchyId, str], list[str]]()
        for name, spellings in directories.items():
            prefixes = tuple(f"{directory}/" for directory in spellings)
            scope = Scope(config.may_differ.get(name, ()))
            for package, digests in packaged.items():
                files = {
                    path: digest
                    for path, digest in digests.items()
                    if path.startswith(prefixes) and not scope.accepts(path)
                }
                if files and (outdated := await self._find_outdated(package, files)):
                    found[name, package] = outdated
        self._report(found)

    async def _find_outdated(self, package: str, files: Mapping[str, str]) -> list[str]:
        conffiles = await self._packages.conffiles([package])
        others = {path: digest for path, digest in files.items() if path not in conffiles}
        return await self._disk.run(partial(find_outdated, others, await self._packages.build_time(package)))

    def _report(self, found: Mapping[tuple[HierarchyId, str], Sequence[str]]) -> None:
        """Replace the conditions and the notes, given the outdated files by hierarchy and package."""
        context = self._context
        subjects = set[str]()
        notes = dict[HierarchyId, list[Finding]]()
        for (name, package), files in found.items():
            if not self._is_running(name):  # The check may have read a bare mount point.
                continue
            text = message(
                "data-outdated",
                name=name,
                package=package,
                item=files[0],
                count=len(files),
                node=context.me,
                command=self._packages.reinstall_command(package),
            )
            subjects.add(subject := f"{name}/{package}")
            context.conditions.set(Kind.DATA_OUTDATED, subject, text, hierarchy=name)
            note = Finding(in_english(text), "", note=True, code=CheckId.DATA_OUTDATED)
            notes.setdefault(name, []).append(note)
        for subject in self._reported - subjects:
            context.conditions.clear(Kind.DATA_OUTDATED, subject)
        self._reported = subjects
        self._set_notes(notes)
