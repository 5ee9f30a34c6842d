"""The standby's side: finds what a start would lack, and the code and accounts that differ from the owner's.

Invariants:
- Nothing on the host is modified.
- A file is a problem only if the owner can use it, so a fault that both nodes share is none.
- A complete package of another version yields no problem here.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from agent.api.reports.readiness_checks import CheckId
from agent.comm.rpc import PeerRpc, PeerUnavailableError
from agent.core.ids import HierarchyId, NodeId
from agent.core.node import Node
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import own_finding
from agent.readiness.comparison.discovery import PACKAGED_CODE, packages_of
from agent.readiness.comparison.links import find_named_paths
from agent.readiness.comparison.needs import USES, NeedsCollector, OwnerNeeds, doubt
from agent.readiness.comparison.packages import PackageDatabase, spellings
from agent.readiness.comparison.scope import TREE, Scope, is_distributed
from agent.readiness.essentials.accounts import compare_accounts, without_directory_users
from agent.readiness.essentials.code import CodeTree, is_code, list_code
from agent.readiness.essentials.credentials import (
    GENERATE_COMMAND,
    GENERATED_CREDENTIALS,
    find_named_credentials,
)
from agent.readiness.essentials.faults import (
    Fault,
    FileUse,
    Permissions,
    find_occupants,
    has_other_version,
    name_fault,
)
from agent.readiness.essentials.owner import (
    CONFIRM,
    GET_CODE,
    GET_ESSENTIALS,
    Confirmation,
    Essentials,
    EssentialsRequest,
    HostEssentials,
    Suspects,
)
from agent.readiness.essentials.units import UnitNeeds
from agent.readiness.essentials.used_standby import Subject, UsedPathsCheck
from agent.system.text import is_nameable, shell_word
from recovery_kits.contract import Finding, Run
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.unit import QUERY_ERRORS

SUSPECTS_PER_REQUEST = 2_000
MAX_REPORTED_FILES = 10
MAX_NAMED_FILES = 5
MAX_CONCURRENT_CHECKS = 1  # The owner handles few requests at a time, and the comparison of files needs most.
_EMPTY_DIGESTS = {hashlib.new(name, usedforsecurity=False).hexdigest() for name in ("md5", "sha1", "sha256")}
_READ_BY_ROOT = re.compile(r"/etc/(default|sysconfig|init\.d)/|.*/systemd/")

_Found = list[tuple[str, Finding]]


class _Suspect(NamedTuple):
    """A file that this standby cannot use."""

    about: str
    use: FileUse
    fault: Fault
    user: str


class EssentialsCheck:
    """Checks this standby against the essentials of a hierarchy's owner."""

    def __init__(
        self,
        node: Node,
        needs: NeedsCollector,
        host: HostEssentials,
        *,
        run: Run,
        rpc: PeerRpc,
        packages: PackageDatabase,
        uses: Callable[[HierarchyId], Sequence[Path]],
        used: UsedPathsCheck | None = None,
    ) -> None:
        self._node = node
        self._needs = needs
        self._host = host
        self._run = run
        self._rpc = rpc
        self._packages = packages
        self._uses = uses
        self._used = used
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)
        # The differing files of each directory, with both total digests and whether the owner has each file.
        self._differing = dict[str, tuple[tuple[str, str], dict[str, bool]]]()
        self.reported_paths = dict[str, set[str]]()  # the paths in each hierarchy's latest findings

    async def check(self, owner: NodeId, name: HierarchyId, needs: OwnerNeeds, *, is_fresh: bool) -> _Found:
        """Return the findings by subject. `needs` has the items that the comparison of files has covered."""
        found = await self._check(owner, name, needs, is_fresh=is_fresh)
        self.reported_paths[name] = {finding.path for _, finding in found}
        return found

    async def _check(self, owner: NodeId, name: HierarchyId, needs: OwnerNeeds, *, is_fresh: bool) -> _Found:
        if not self._host.has_essentials(name):
            return []
        try:
            async with self._slots:
                essentials = await self._fetch(owner, name, is_fresh=is_fresh)
                found = await self._check_units(owner, name, essentials, needs)
                if found and essentials.is_cached:  # The unit may no longer need what is missing.
                    essentials = await self._fetch(owner, name, is_fresh=True)
                    found = await self._check_units(owner, name, essentials, needs)
                found += await self._check_accounts(owner, essentials, needs)
                found += await self._check_code(owner, name, essentials, needs)
                found += await self._check_used(owner, name, essentials, needs, found=found)
                return found
        except (PeerUnavailableError, *QUERY_ERRORS) as error:
            return [("", doubt(f"cannot check what the application needs on {owner}: {error}"))]

    async def find_differing_code(self, owner: NodeId, name: HierarchyId) -> list[str]:
        """Return the unpackaged code that differs. May raise PeerUnavailableError or `QUERY_ERRORS`."""
        if not self._host.has_essentials(name):
            return []
        essentials = await self._fetch(owner, name, is_fresh=False)
        for root, reason in essentials.uncompared.items():
            raise ValueError(_describe_uncompared(name, root, f"on {owner}, {reason}"))
        found = [await self._find_differing(owner, name, tree, digest) for tree, digest in essentials.code]
        return [path for differing in found for path in differing]

    async def _fetch(self, owner: NodeId, name: HierarchyId, *, is_fresh: bool) -> Essentials:
        essentials = await self._rpc.call(owner, GET_ESSENTIALS, EssentialsRequest(name, is_fresh))
        if essentials.error:
            raise ValueError(essentials.error)
        return essentials

    async def _check_units(
        self, owner: NodeId, name: HierarchyId, essentials: Essentials, needs: OwnerNeeds
    ) -> _Found:
        units = essentials.units
        await self._packages.refresh()
        found = await self._check_files(owner, name, essentials, needs)
        names = {spelling for unit in units for spelling in (unit.unit, f"{unit.unit}.service")}
        named = await self._host.disk.run(partial(_find_named_logs, units, _compared_files(needs)))
        # It is unknown which unit writes to those, so the most privileged one is assumed to.
        writer = min(units, key=lambda unit: unit.start_user != "root", default=None)
        for unit in units:
            findings = await self._check_directories(unit, named if unit is writer else ())
            occupants = await self._host.disk.run(partial(find_occupants, unit.listeners, names))
            for port, holder in occupants:
                problem = message("shortfall-port", port=port, holder=str(holder))
                findings.append(
                    _finding(CheckId.PORT_OCCUPIED, problem, "stop that program, or change its port")
                )
            # A Podman that cannot run would make the whole check inconclusive.
            lacks_program = any(finding.path in unit.programs for _, finding in found)
            for image in () if lacks_program else unit.images:
                if not (await read_output(self._run, "podman", "images", "--quiet", image)).strip():
                    remedy = f"copy the image from {owner} with podman save and podman load"
                    problem = self._describe(image, message("needed-missing"))
                    findings.append(_finding(CheckId.NEEDED_FILE, problem, remedy))
            found += [(unit.tag, finding) for finding in findings]
        return found

    async def _check_directories(self, unit: UnitNeeds, named_logs: Collection[str]) -> list[Finding]:
        def find_missing() -> dict[str, bool]:
            """Return each missing directory with whether the unit might create it."""
            permissions = Permissions()
            return {
                path: path not in unit.directories and permissions.may_create(path, unit.start_user)
                for path in (*named_logs, *unit.log_directories, *unit.directories)
                if not Path(path).exists()
            }

        missing = await self._host.disk.run(find_missing)
        # An application relies on the directories that its package has created.
        packaged = await self._packages.all_owners([path for path in missing if missing[path]])
        user = "" if unit.start_user == "root" else f"-o {shell_word(unit.start_user)} "
        return [
            _finding(
                CheckId.NEEDED_DIRECTORY,
                self._describe(path, message("needed-missing")),
                f"on {self._node.state.me}, run `install -d {user}{shell_word(path)}`, and give it the owner "
                "and mode that it has on the other nodes",
            )
            for path, may_be_created in missing.items()
            if not may_be_created or path in packaged
        ]

    async def _check_files(
        self, owner: NodeId, name: HierarchyId, essentials: Essentials, needs: OwnerNeeds
    ) -> _Found:
        units = essentials.units
        scope = self._needs.scope(name)
        packages = {unit.unit: await packages_of(self._packages, unit.origins) for unit in units}
        listed = {unit: await self._packages.files(names) for unit, names in packages.items()}
        observed = [
            str(entry) for entry in self._uses(name) if entry.name != TREE and is_distributed(str(entry))
        ]
        for entry in self._uses(name):
            if entry.name == TREE and is_distributed(str(entry)):
                observed += await self._host.packaged_files(str(entry.parent))
        found = _Found()
        for tree, _ in essentials.code:
            try:
                observed += await self._host.disk.run(partial(list_code, tree, scope))
            except OSError as error:
                found.append(
                    (USES, doubt(_describe_uncompared(name, tree.root, error.strerror or str(error))))
                )
        compared = _compared_files(needs)
        observed += await self._host.disk.run(partial(find_named_credentials, compared))
        suspects = await self._host.disk.run(
            lambda: _find_suspects(_list_uses(units, listed, observed, compared), compared, scope)
        )
        own = sorted({package for names in packages.values() for package in names})
        while suspects and len(found) < MAX_REPORTED_FILES:
            batch = suspects[:SUSPECTS_PER_REQUEST]
            del suspects[:SUSPECTS_PER_REQUEST]
            confirmation = await self._rpc.call(owner, CONFIRM, Suspects([item.use for item in batch], own))
            if confirmation.error:
                raise ValueError(confirmation.error)
            if confirmed := [suspect for suspect in batch if suspect.use.path in confirmation.files]:
                found += await self._judge(owner, confirmed, confirmation)
        return found[:MAX_REPORTED_FILES]

    async def _judge(self, owner: NodeId, suspects: Sequence[_Suspect], confirmation: Confirmation) -> _Found:
        """Return a problem for each of the owner's files whose fault no other version or release explains."""
        installed = await self._packages.installed()
        owners = await self._packages.owners([suspect.use.path for suspect in suspects])
        is_same_version = all(
            name in installed and installed[name].version == version
            for name, version in confirmation.versions.items()
        )
        found = _Found()
        for about, use, fault, user in suspects:
            ours = owners.get(use.path, "")
            theirs = confirmation.files[use.path]
            if fault is Fault.EMPTY and ours:
                digests = await self._packages.digests(ours)
                if any(digests.get(path) in _EMPTY_DIGESTS for path in spellings(use.path)):
                    continue
            if fault is Fault.MISSING and not ours:
                if theirs and (theirs in installed or not is_same_version):
                    continue
                is_unpackaged = not (theirs or use.is_program)
                if is_unpackaged and await self._host.disk.run(partial(has_other_version, use.path)):
                    continue
            remedy = self._suggest(use.path, fault, owner, ours=ours, theirs=theirs)
            finding = _finding(CheckId.NEEDED_FILE, self._describe(use.path, name_fault(fault, user)), remedy)
            found.append((about, replace(finding, path=use.path)))
        return found

    def _suggest(self, path: str, fault: Fault, owner: NodeId, *, ours: str, theirs: str) -> str:
        if fault in {Fault.UNREADABLE, Fault.NOT_EXECUTABLE}:
            return f"give it and its directories the owner and mode that they have on {owner}"
        if path in GENERATED_CREDENTIALS:
            return f"on {self._node.state.me}, install the package ssl-cert and run `{GENERATE_COMMAND}`"
        if ours or theirs:
            command = self._packages.reinstall_command(ours) if ours else ""
            step = f"run `{command}`" if command else f"install the package {theirs}"
            return f"on {self._node.state.me}, {step}"
        return f"copy the file from the owner: scp -p {owner}:{shell_word(path)} {shell_word(path)}"

    @staticmethod
    def _describe(item: str, fault: Phrase) -> Phrase:
        return message("shortfall-essential", item=item, fault=fault)

    async def _check_used(
        self, owner: NodeId, name: HierarchyId, essentials: Essentials, needs: OwnerNeeds, *, found: _Found
    ) -> _Found:
        """Return the findings about what the units were seen to use, except for the paths in `found`."""
        if self._used is None or not essentials.units:
            return []
        trees = [tree for tree, _ in essentials.code]
        reported = {spelling for _, finding in found for spelling in spellings(finding.path)}
        reported.update(path for unit in essentials.units for path in unit.directories)
        for tree in trees:
            reported.update(self._differing[tree.root][1] if tree.root in self._differing else ())
        subject = Subject(
            name=name,
            owner=owner,
            units=essentials.units,
            scope=self._needs.scope(name),
            compared=_compared_files(needs),
            reported=reported,
            entries=[*self._uses(name), *self._needs.trees(name)],
            code=trees,
            superseded=needs.superseded,
        )
        return [(USES, finding) for finding in await self._used.check(subject)]

    async def _check_accounts(self, owner: NodeId, essentials: Essentials, needs: OwnerNeeds) -> _Found:
        if not essentials.accounts:
            return []
        ours = await self._host.disk.run(self._host.accounts.read)
        return compare_accounts(
            await self._host.disk.run(partial(without_directory_users, essentials.accounts, ours)),
            ours,
            owner=owner,
            standby=self._node.state.me,
            required={fact.name: fact.about for fact in needs.fingerprints if fact.kind == "user"},
        )

    async def _check_code(
        self, owner: NodeId, name: HierarchyId, essentials: Essentials, needs: OwnerNeeds
    ) -> _Found:
        compared = {fact.name for fact in needs.fingerprints} | set(needs.tree_files or ())
        uncompared = {root: f"on {owner}, {reason}" for root, reason in essentials.uncompared.items()}
        findings = list[Finding]()
        for tree, digest in essentials.code:
            try:
                differing = await self._find_differing(owner, name, tree, digest)
            except OSError as error:
                uncompared[tree.root] = error.strerror or str(error)
                continue
            if differing := {path: differing[path] for path in differing if path not in compared}:
                findings.append(self._describe_code(owner, name, tree.root, differing))
        findings += [doubt(_describe_uncompared(name, root, reason)) for root, reason in uncompared.items()]
        return [(USES, finding) for finding in findings]

    async def _find_differing(self, owner: NodeId, name: str, tree: CodeTree, digest: str) -> dict[str, bool]:
        """Return the files that differ in a directory of code, each with whether the owner has it."""
        totals = digest, await self._host.total_digest(name, tree)
        if totals[0] == totals[1]:
            self._differing.pop(tree.root, None)
            return {}
        if tree.root not in self._differing or self._differing[tree.root][0] != totals:
            reply = await self._rpc.call(owner, GET_CODE, (name, tree))
            if reply.error:
                raise ValueError(reply.error)
            theirs = reply.digests
            ours = await self._host.file_digests(name, tree)
            paths = sorted(path for path in {*ours, *theirs} if ours.get(path) != theirs.get(path))
            self._differing[tree.root] = totals, {path: path in theirs for path in paths}
        return self._differing[tree.root][1]

    def _describe_code(self, owner: NodeId, name: str, root: str, differing: Mapping[str, bool]) -> Finding:
        me = self._node.state.me
        paths = list(differing)
        problem = message("shortfall-code", item=root, owner=owner, files=", ".join(paths[:MAX_NAMED_FILES]))
        remedy = f"deploy the same code on both nodes, or name {me} with --node to move to its code"
        if len(paths) <= MAX_NAMED_FILES and all(differing.values()):
            command = f"kage ready {name} --copy {' '.join(map(shell_word, paths))}"
            remedy = f"if the code on {owner} is right, run `{command}`; otherwise {remedy}"
        return _finding(CheckId.CODE_DIFFERS, problem, remedy)


def _describe_uncompared(name: str, root: str, reason: str) -> str:
    return (
        f"cannot compare the code in {root}: {reason} "
        f"(to omit this directory or a part of it, run `kage ready {name} --accept DIRECTORY`)"
    )


def _compared_files(needs: OwnerNeeds) -> set[str]:
    return {fact.name for fact in needs.fingerprints if fact.kind == "file"} | set(needs.tree_files or ())


def _find_named_logs(units: Sequence[UnitNeeds], settings: Collection[str]) -> list[str]:
    """Return the owner's log directories that are missing here, although the settings name a file in them."""
    listed = [set(unit.other_log_directories) for unit in units]
    missing = [
        path for path in sorted(set.intersection(*listed) if listed else ()) if not Path(path).exists()
    ]
    named = find_named_paths(map(Path, sorted(settings))) if missing else {}
    return [path for path in missing if any(Path(path) in file.parents for file in named)]


def _list_uses(
    units: Sequence[UnitNeeds],
    packaged: Mapping[str, Sequence[str]],
    observed: Collection[str],
    compared: Collection[str],
) -> Iterator[tuple[str, FileUse]]:
    """Yield the files that a hierarchy may need with their subjects, and first those that it surely needs."""
    users = tuple(sorted({user for unit in units for user in unit.users}))
    # It is unknown which unit reads a file, so a process of root in any of them may do so.
    unassisted = () if any(unit.has_root_process for unit in units) else users
    environment = {path for unit in units for path in unit.environment_files}
    for unit in units:
        own = () if unit.has_root_process else tuple(unit.users)
        yield from ((unit.tag, FileUse(path, (unit.start_user,), is_program=True)) for path in unit.programs)
        yield from ((unit.tag, FileUse(path, own)) for path in unit.libraries)
    for unit in units:
        yield from (
            (unit.tag, FileUse(path)) for path in packaged[unit.unit] if PACKAGED_CODE.fullmatch(path)
        )
    for path in sorted(observed):
        yield USES, FileUse(path, users if is_code(path) else unassisted)
    for path in sorted(compared):
        if path in environment or _READ_BY_ROOT.match(path):
            continue
        yield USES, FileUse(path, users if is_code(path) else unassisted)
        yield USES, FileUse(path, users, needs_grant=True)


def _find_suspects(
    uses: Iterator[tuple[str, FileUse]], compared: Collection[str], scope: Scope
) -> list[_Suspect]:
    """Return the files that this host cannot use, except for faults that their comparison reveals."""
    permissions = Permissions()
    suspects = dict[str, _Suspect]()
    for about, use in uses:
        key = re.sub(r"^/usr(?=/(s?bin|lib|lib64)/)", "", use.path)
        if key in suspects or (result := permissions.find_fault(use)) is None:
            continue
        fault, user = result
        is_revealed = use.path in compared and fault in {Fault.MISSING, Fault.EMPTY}
        if not (is_revealed or scope.accepts(use.path) or scope.moves(Path(use.path))) and is_nameable(
            use.path
        ):
            affected = use if user else FileUse(use.path, (), use.is_program, use.needs_grant)
            suspects[key] = _Suspect(about, affected, fault, user)
    return list(suspects.values())


def _finding(check: CheckId, problem: Phrase, remedy: str) -> Finding:
    return replace(own_finding(problem, remedy), code=check)
