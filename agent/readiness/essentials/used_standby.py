"""The standby's side of the check of what an application was seen to use, wherever that lies.

Invariants:
- A file or directory counts only while the owner has it.
- A file of a package that this host has in another version never counts.
- The application's state yields only notes.
- Nothing is modified but this node's copy of the observation, which it serves after a takeover.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from agent.api.reports.readiness_checks import CheckId
from agent.comm.rpc import PeerRpc
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import own_finding
from agent.executor.starts.data_placement import resolve
from agent.readiness.comparison.discovery import packages_of
from agent.readiness.comparison.links import find_named_paths
from agent.readiness.comparison.packages import Package, PackageDatabase
from agent.readiness.comparison.scope import Scope, is_distributed, selects
from agent.readiness.comparison.usage import MAX_OBSERVED_FILES, is_archive
from agent.readiness.essentials.code import CodeTree
from agent.readiness.essentials.faults import Fault, FileUse, Permissions, name_fault
from agent.readiness.essentials.observations import Observation, extend_observation, is_byproduct
from agent.readiness.essentials.units import UnitNeeds
from agent.readiness.essentials.used_owner import (
    EXAMINE,
    GET_USED,
    Inquiry,
    OwnerFacts,
    UsedPaths,
    compute_digest,
)
from agent.system.blocking import DiskRunner
from agent.system.text import shell_word
from recovery_kits.contract import Finding

MAX_STATE_DIGESTS = 200  # A difference in the files that the units write is only a note.
MAX_REPORTED = 10
MAX_NAMED_FILES = 5
# These files name a PID file to find its process, and do not configure where the program keeps it.
_CONTROLS = re.compile(r"/etc/(cron|init|logrotate)\.d/|/lib/systemd/system/")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Subject:
    """A hierarchy, with what its other checks cover."""

    name: HierarchyId
    owner: NodeId
    units: Sequence[UnitNeeds]
    scope: Scope
    compared: Collection[str] = ()  # The files that are compared by their contents.
    reported: Collection[str] = ()  # The paths that other findings name.
    entries: Sequence[Path] = ()  # The entries of `uses`, and the directories in `compare`.
    code: Sequence[CodeTree] = ()
    superseded: Sequence[str] = ()  # The entries of `uses` that lie in an earlier release.

    def is_left_out(self, path: str) -> bool:
        """Return whether the operator has accepted or replicated a path. This blocks."""
        return self.scope.accepts(path) or self.scope.moves(Path(path))

    def is_exempt(self, path: str) -> bool:
        """Return whether a path needs no finding of this check. This blocks."""
        if path in self.reported or self.is_left_out(path):
            return True
        releases = tuple(f"{release}/" for tree in self.code for release in tree.releases)
        parents = tuple(f"{Path(release).parent}/" for release in releases)
        in_other_release = any(path.startswith(top) and "/" in path.removeprefix(top) for top in parents)
        return selects(self.superseded, path) or (in_other_release and not path.startswith(releases))

    def is_uncovered(self, path: str) -> bool:
        """Return whether no comparison, not even that of the rest of the host, reads a file."""
        covered = ("/etc/", *(f"{tree.root}/" for tree in self.code))
        return not (is_distributed(path) or path.startswith(covered) or selects(self.entries, path))


@dataclass(frozen=True)
class _Suspects:
    """The paths that need the owner's facts."""

    readers: tuple[str, ...]  # One of these users must be able to read each file.
    faults: dict[str, Fault]
    digests: dict[str, str]  # The files that exist here, and that no other comparison reads.
    written: frozenset[str]
    directories: dict[str, tuple[str, list[str]]]  # The missing ones, with the unit's user and its files.
    is_cut: bool  # The observation has reached its limit, and most of it still counts.


class UsedPathsCheck:
    """The search for the files and directories that the owner's units have used, and that this host lacks."""

    def __init__(
        self, me: NodeId, disk: DiskRunner, *, rpc: PeerRpc, packages: PackageDatabase, state_dir: Path
    ) -> None:
        self._me = me
        self._disk = disk
        self._rpc = rpc
        self._packages = packages
        self._state_dir = state_dir

    async def check(self, subject: Subject) -> list[Finding]:
        """Return the findings. May raise PeerUnavailableError or one of `QUERY_ERRORS`."""
        used = await self._rpc.call(subject.owner, GET_USED, subject.name)
        if used.error:
            raise ValueError(used.error)
        suspects = await self._disk.run(lambda: _find_suspects(subject, used, self._store(subject, used)))
        doubts = [_describe_cut(subject)] if suspects.is_cut else []
        if not (suspects.faults or suspects.digests or suspects.directories):
            return doubts
        own = {name for unit in subject.units for name in await packages_of(self._packages, unit.origins)}
        inquiry = Inquiry(
            hierarchy=subject.name,
            files=[FileUse(path, suspects.readers) for path in (*suspects.faults, *suspects.digests)],
            digests=list(suspects.digests),
            directories=list(suspects.directories),
            packages=sorted(own),
        )
        facts = await self._rpc.call(subject.owner, EXAMINE, inquiry)
        if facts.error:
            raise ValueError(facts.error)
        findings = await self._judge_directories(subject, suspects, facts)
        return findings + await self._judge_files(subject, suspects, facts, own) + doubts

    def _store(self, subject: Subject, used: UsedPaths) -> Observation:
        """Merge the owner's observation into this node's, and return the result. This blocks."""
        try:
            return extend_observation(self._state_dir, subject.name, used.observation)
        except OSError as error:  # Another check reports a disk that cannot be written.
            _log.warning("Cannot store the observed files of %s: %s", subject.name, error.strerror)
            return used.observation

    async def _judge_files(
        self, subject: Subject, suspects: _Suspects, facts: OwnerFacts, own: Collection[str]
    ) -> list[Finding]:
        installed = await self._packages.installed()
        listed = await self._packages.owners([path for path in suspects.faults if path in facts.files])
        users = {"", *(user for unit in subject.units for user in (unit.start_user, *unit.users))} - {"root"}
        upgraded = {
            package: _has_other_version(package, facts.versions, installed, own) for package in facts.versions
        }
        findings = list[Finding]()
        state = list[str]()
        for path, file in facts.files.items():
            fault = suspects.faults.get(path)
            if fault is None and (file.package or file.digest == suspects.digests.get(path)):
                continue
            if fault in {Fault.EMPTY, Fault.UNREADABLE} and not file.is_usable:
                continue
            if upgraded.get(file.package) and (fault is Fault.EMPTY or path not in listed):
                continue
            is_code = file.holds_code or is_archive(path)
            is_state = path in suspects.written or (file.user in users and not is_code)
            if is_state or (fault is None and not is_code):
                state.append(path)
                continue
            remedy = self._suggest(subject, path, fault, ours=listed.get(path, ""), theirs=file.package)
            if fault is None:
                problem = message("shortfall-archive", item=path, owner=subject.owner)
            else:
                problem = _describe(path, name_fault(fault, ", ".join(suspects.readers)))
            # A file of the host, such as /etc/environment, may rightly be empty.
            is_note = fault is Fault.EMPTY and not (is_distributed(path) or is_code)
            findings.append(
                replace(own_finding(problem, remedy, path=path), code=CheckId.USED_FILE, note=is_note)
            )
        findings.sort(key=lambda finding: finding.note)
        return findings[:MAX_REPORTED] + _describe_state(subject, state)

    def _suggest(self, subject: Subject, path: str, fault: Fault | None, *, ours: str, theirs: str) -> str:
        if fault is Fault.UNREADABLE:
            step = f"give it and its directories the owner and mode that they have on {subject.owner}"
        elif ours:
            step = f"on {self._me}, run `{self._packages.reinstall_command(ours)}`"
        elif theirs:
            step = f"on {self._me}, install the package {theirs}"
        else:
            step = f"on {self._me}, run `scp -p {subject.owner}:{shell_word(path)} {shell_word(path)}`"
        return f"{step}; if the application does not need that, run {_accept_command(subject, path)}"

    async def _judge_directories(
        self, subject: Subject, suspects: _Suspects, facts: OwnerFacts
    ) -> list[Finding]:
        def find_missing() -> dict[str, tuple[str, bool]]:
            """Return each missing directory with the unit's user, and whether the unit might create it."""
            permissions = Permissions()
            settings = [Path(file) for file in sorted(subject.compared) if not _CONTROLS.search(file)]
            named = {str(resolve(path)) for path in find_named_paths(settings)}
            missing = dict[str, tuple[str, bool]]()
            for path, needed in facts.directories.items():
                user, files = suspects.directories[path]
                if not (Path(needed).exists() or subject.is_exempt(needed)):
                    # A program creates the directories of its defaults, but rarely that of a configured file.
                    is_configured = any(_is_named(file, named) for file in files)
                    missing[needed] = user, not is_configured and permissions.may_create(needed, user)
            return missing

        missing = await self._disk.run(find_missing) if facts.directories else {}
        packaged = await self._packages.all_owners([path for path in missing if missing[path][1]])
        return [
            self._describe_directory(subject, path, user)
            for path, (user, may_be_created) in missing.items()
            if not may_be_created or path in packaged
        ][:MAX_REPORTED]

    def _describe_directory(self, subject: Subject, path: str, user: str) -> Finding:
        option = "" if user == "root" else f"-o {shell_word(user)} "
        step = f"run `install -d {option}{shell_word(path)}`"
        if path.startswith("/run/"):
            step = "create it through /etc/tmpfiles.d and `systemd-tmpfiles --create` (a reboot empties /run)"
        remedy = (
            f"on {self._me}, {step}, with the owner and mode that it has on {subject.owner}; "
            f"if the application creates it, run {_accept_command(subject, path)}"
        )
        finding = own_finding(_describe(path, message("needed-missing")), remedy, path=path)
        return replace(finding, code=CheckId.USED_DIRECTORY)


def _find_suspects(subject: Subject, used: UsedPaths, observation: Observation) -> _Suspects:
    """Examine the used paths on this host. This blocks, and may raise OSError."""
    units = subject.units
    names = {unit.unit.removesuffix(".service") for unit in units}
    if names.isdisjoint(unit.removesuffix(".service") for unit in observation.units):
        observation = Observation()  # It describes a deleted hierarchy of the same name.
    # It is unknown which unit reads a file, so a process of root in any of them may do so.
    is_assisted = any(unit.has_root_process or unit.start_user == "root" for unit in units)
    readers = () if is_assisted else tuple(sorted({user for unit in units for user in unit.users}))
    state = frozenset(path for path in observation.written if not (is_byproduct(path) or is_archive(path)))
    paths = {*observation.read, *used.archives, *state}.difference(subject.compared)
    permissions = Permissions()
    faults = dict[str, Fault]()
    digests = dict[str, str]()
    hashed_state = 0
    for path in sorted(paths, key=lambda path: (not is_archive(path), is_distributed(path), path)):
        result = permissions.find_fault(FileUse(path, readers))
        if result is not None:
            if not subject.is_exempt(path):
                faults[path] = result[0]
        elif path in state and hashed_state >= MAX_STATE_DIGESTS:
            continue
        elif subject.is_uncovered(path) and not subject.is_exempt(path):
            hashed_state += path in state
            with suppress(FileNotFoundError, PermissionError):
                digests[path] = compute_digest(path)
    is_cut = any(
        len(listed) >= MAX_OBSERVED_FILES and 2 * sum(map(subject.is_left_out, listed)) < len(listed)
        for listed in (observation.read, observation.written)
    )
    return _Suspects(readers, faults, digests, state, _find_directories(subject, used, observation), is_cut)


def _find_directories(
    subject: Subject, used: UsedPaths, observation: Observation
) -> dict[str, tuple[str, list[str]]]:
    """Return the missing directories of kept files, each with a unit's user and with those files."""
    users = {unit.unit: unit.start_user for unit in subject.units}
    # It is unknown which unit has written an observed file, so the most privileged one is assumed to.
    writer = min(users.values(), key=lambda user: user != "root", default="root")
    kept = dict.fromkeys(observation.written, writer)
    kept.update((path, users.get(unit, writer)) for unit, paths in used.kept.items() for path in paths)
    files = defaultdict[str, list[str]](list)
    for path in kept:
        files[str(Path(path).parent)].append(path)
    missing = [path for path in sorted(files) if not (Path(path).exists() or subject.is_exempt(path))]
    return {path: (kept[files[path][0]], files[path]) for path in missing}


def _is_named(file: str, named: Collection[str]) -> bool:
    """Return whether settings name a file, or its name without a suffix.

    The kernel reports a socket that was renamed under its first name, such as admin.sock.731.tmp.
    """
    directory, _, name = file.rpartition("/")
    return any(f"{directory}/{name[: end.start()]}" in named for end in re.finditer(r"\.|$", name))


def _has_other_version(
    package: str, theirs: Mapping[str, str], ours: Mapping[str, Package], own: Collection[str]
) -> bool:
    """Return whether this host has another version of one of the owner's packages, or needs none."""
    if package in ours:
        return ours[package].version != theirs[package]
    # Another version of the application may depend on other packages.
    if any(name in ours and ours[name].version != theirs.get(name) for name in own):
        return True
    # The name of a package may contain its version, as in openjdk-17-jre.
    pattern = re.compile(r"\d[\d.]*".join(map(re.escape, re.split(r"\d[\d.]*", package))))
    return any(map(pattern.fullmatch, ours))


def _describe_state(subject: Subject, paths: Sequence[str]) -> list[Finding]:
    """Return one note for all files that are neither replicated nor the same on this host."""
    if not paths:
        return []
    files = ", ".join([*sorted(paths)[:MAX_NAMED_FILES], *(["..."] if len(paths) > MAX_NAMED_FILES else [])])
    problem = message("shortfall-unreplicated", owner=subject.owner, files=files)
    remedy = (
        "replicate data with `kage protect --data`, list settings in `uses`, "
        f"or run {_accept_command(subject, min(paths))}"
    )
    return [replace(own_finding(problem, remedy), code=CheckId.UNREPLICATED, note=True)]


def _describe_cut(subject: Subject) -> Finding:
    return Finding(
        f"the units were seen to use more than the {MAX_OBSERVED_FILES} files that can be recorded",
        f"replicate the directory with most of them, or run {_accept_command(subject, 'DIRECTORY')}",
        certain=False,
    )


def _describe(path: str, fault: Phrase) -> Phrase:
    return message("shortfall-essential", item=path, fault=fault)


def _accept_command(subject: Subject, path: str) -> str:
    return f"`kage ready {subject.name} --accept {shell_word(path)}`"
