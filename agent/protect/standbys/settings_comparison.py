"""Compares the settings of new units with those of each standby, by the rules of `follow`.

The comparison needs no hierarchy, so it can precede the question. It changes nothing.

Invariants:
- Only a file that `follow` covers or offers is chosen for a copy, and none that it would hold.
- A standby's certificates and keys are either all chosen or none, because they must match each other.
"""

import asyncio
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.requests.files import Difference, FileState
from agent.api.requests.follow import Preview, PreviewRequest
from agent.api.requests.hosts import HostError
from agent.core.ids import Tag
from agent.core.text.phrases import Phrase, message
from agent.guided.hosts.system import run_async
from agent.guided.steps import StepError
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.history import read_files
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import (
    TREE,
    Scope,
    always_differs,
    is_distributed,
    is_host_wide,
    selects,
)
from agent.readiness.comparison.spares import find_spares
from agent.readiness.files import disk, survey
from agent.readiness.files.descriptions import differs_inside
from agent.readiness.follow import coverage, loads
from agent.readiness.follow.coverage import Reader
from agent.readiness.follow.owner import describe_needs, find_readers
from agent.readiness.follow.proof import find_load_gap, find_package_versions
from agent.readiness.follow.staging import list_paths


@dataclass(frozen=True, kw_only=True)
class Subject:
    """The units whose settings are compared, and what is known about their files."""

    hierarchy: str
    units: Sequence[str]
    compared: ComparedList
    scope: Scope
    managed: Collection[str] = ()  # The addresses that move or will move.
    presumes: bool = False  # The settings that are named like the units are also compared.
    is_restarted: bool = False  # The run starts the units and verifies them, which proves their settings.
    handled: Sequence[str] = ()  # The directories that another step copies.


class Hold(NamedTuple):
    """Files that are not copied, and their common reason."""

    paths: list[str]
    reason: Phrase
    remedy: str = ""


@dataclass(kw_only=True)
class Comparison:
    """The settings in which one standby differs from this node."""

    copies: list[str] = field(default_factory=list)  # The files to replace, create or remove.
    presumed: list[str] = field(default_factory=list)  # These are copied once the units read them.
    required: list[str] = field(default_factory=list)  # The differences that make the standby not ready.
    holds: list[Hold] = field(default_factory=list)
    unsafe: dict[str, Hold] = field(default_factory=dict)  # A copy of these could break the standby.
    own: list[str] = field(default_factory=list)  # Each node keeps its version of these.

    def hold(self, path: str, reason: Phrase, remedy: str = "") -> None:
        """Record that a file is not copied."""
        for hold in self.holds:
            if hold.reason == reason:
                hold.paths.append(path)
                return
        self.holds.append(Hold([path], reason, remedy))


class SettingsComparer:
    """This node's settings of some units. May raise ApiError, HostError, StepError or `QUERY_ERRORS`."""

    def __init__(self, client: AgentClient, subject: Subject) -> None:
        self._client = client
        self._subject = subject
        self._scope = subject.scope
        self._packages = PackageDatabase(run_async)
        self._readers = asyncio.run(self._find_readers())
        self._required = subject.compared.paths()
        sources = coverage.select_sources(subject.compared, self._readers)
        self._known = self._coverage = coverage.survey(sources, self._scope)
        if subject.presumes and (presumed := _presume_entries(subject.units)):
            sources = sources._replace(observed=[*sources.observed, *presumed])
            self._coverage = coverage.survey(sources, self._scope)
        self._instances = {
            reader: asyncio.run(loads.inspect_unit(run_async, reader.unit))
            for reader in self._readers
            if reader.is_daemon
        }

    def compare(self, node: str) -> Comparison:
        """Return the differences of a standby, each with what would happen to it."""
        current = self._coverage
        entries = [*map(str, self._required), *current.covered]
        theirs = self._preview(node, PreviewRequest(entries=entries, offered=sorted(current.offered)))
        result = Comparison(own=self._list_host_files())
        chosen = dict[str, Difference]()
        kept = list[Difference]()
        for difference in self._find_differences(theirs):
            path = difference.path
            is_required_file = selects(self._required, path)
            if is_required_file and differs_inside(difference):
                result.required.append(path)
            if path not in theirs.own and self._may_copy(difference):
                chosen[path] = difference
            elif is_required_file and differs_inside(difference):
                result.hold(path, message("prepare-no-setting"))
                kept.append(difference)
            elif path in self._known.offered and difference.on_standby:
                result.own.append(path)
                kept.append(difference)
        holds = self._judge(node, chosen)
        holds |= _hold_dependents(chosen, holds, kept)
        result.unsafe = holds
        for path in chosen:
            if path in holds:
                result.hold(path, holds[path].reason, holds[path].remedy)
            elif path in current.offered and path not in self._known.mentions:
                result.presumed.append(path)
            else:
                result.copies.append(path)
        return result

    async def _find_readers(self) -> list[Reader]:
        readers = list[Reader]()
        for unit in self._subject.units:
            readers += await find_readers(run_async, self._packages, Tag(unit), unit, scope=self._scope)
        return readers

    def _preview(self, node: str, request: PreviewRequest) -> Preview:
        request = replace(
            request,
            hierarchy=self._subject.hierarchy,
            may_differ=list(map(str, self._scope.may_differ)),
            moving=list(map(str, self._scope.moving)),
            managed=sorted(self._subject.managed),
        )
        preview = self._client.preview_files(node, request)
        if preview.error:
            raise StepError(preview.error)
        return preview

    def _find_differences(self, theirs: Preview) -> list[Difference]:
        """Return the differing files, except spare copies and the files of packages or of another step."""
        paths = {*self._scope.expand(self._required), *self._coverage.mentions, *theirs.files}
        states = {path: disk.read_file(Path(path), self._scope)[0] for path in paths}
        ours = {path: state for path, state in states.items() if state is not None}
        spares = {*find_spares(ours, self._required, ()), *set(theirs.spares).difference(ours)}
        return [
            Difference(path, ours.get(path), theirs.files.get(path))
            for path in sorted(paths - spares)
            if survey.essentials(ours.get(path)) != survey.essentials(theirs.files.get(path))
            and not is_distributed(path)
            and not any(map(Path(path).is_relative_to, self._subject.handled))
        ]

    def _may_copy(self, difference: Difference) -> bool:
        current = self._coverage
        path = difference.path
        if difference.on_owner is None:
            deleted = self._known.select_deleted([path], self._scope)
            return bool(deleted or self._known.select_deleted_settings([path], self._scope))
        if path in current.covered or selects(self._required, path):
            return path in current.mentions
        # A certificate or key that the settings only name may be each node's own.
        return path in current.offered and not _is_credential(difference.on_standby)

    def _list_host_files(self) -> list[str]:
        """Return the accepted differences, and the files of the host that the settings name."""
        named = {path for paths in self._known.mentions.values() for path in paths}
        files = [Path(path) for path in sorted(named) if always_differs(path)]
        own = [file for file in files if file.is_relative_to(coverage.ETC) and file.is_file()]
        return list(map(str, (*self._scope.may_differ, *own)))

    def _judge(self, node: str, chosen: Mapping[str, Difference]) -> dict[str, Hold]:
        """Return the reason for each file that has not been proved here, or would not work on the standby."""
        if not chosen:
            return {}
        instances = self._instances.values()
        versions = asyncio.run(find_package_versions(self._packages, self._known, instances))
        pids = {pid for instance in instances for pid in (instance.main_pid, *instance.pids) if pid}
        arriving = [path for path, difference in chosen.items() if difference.on_owner]
        holds = dict[str, Hold]()
        for path in chosen:
            if gap := self._find_gap(path):
                holds[path] = Hold([path], gap)
                continue
            needs = describe_needs(
                self._coverage, [path], pids=pids, managed=self._subject.managed, scope=self._scope
            )
            request = PreviewRequest(
                sources={path: disk.read_content(Path(path), self._scope)},
                arriving=arriving,
                proof=replace(needs, packages=versions),
            )
            preview = self._preview(node, request)
            if preview.obstacle is not None:
                reason = message("prepare-reported", node=node, why=preview.obstacle)
                holds[path] = Hold([path], reason, preview.remedy)
        return holds

    def _find_gap(self, path: str) -> Phrase | None:
        """Return the reason why a running unit may never have worked with a file as it is now, or None."""
        if self._subject.is_restarted:
            return None
        changes = {name: reading.changed_at for name, reading in read_files([path], self._scope).items()}
        for reader in self._coverage.readers_of(path):
            if reader in self._instances:
                try:
                    gap, _ = asyncio.run(
                        find_load_gap(run_async, self._instances[reader], reader.unit, changes)
                    )
                except HostError:  # The output of a configuration test may quote a password.
                    return message("follow-invalid", unit=reader.unit)
                if gap:
                    return gap
        return None


def _presume_entries(units: Iterable[str]) -> list[Path]:
    """Return the entries in /etc that are named like units, such as /etc/zabbix/** for zabbix-server."""
    words = {re.split(r"[-_.@]", unit.lower())[0] for unit in units} - {""}
    paths = [coverage.ETC / name for word in sorted(words) for name in (word, f"{word}.conf")]
    existing = [path for path in paths if path.exists() and not is_host_wide(path)]
    return [path / TREE if path.is_dir() else path for path in existing]


def _hold_dependents(
    chosen: Mapping[str, Difference], holds: Mapping[str, Hold], kept: Iterable[Difference]
) -> dict[str, Hold]:
    """Return the holds of the links to held files, and of the credentials if the standby keeps another."""
    staying = [*kept, *(chosen[path] for path in holds)]
    credentials = [difference.path for difference in staying if _is_credential(difference.on_standby)]
    found = dict[str, Hold]()
    for path, difference in chosen.items():
        if path in holds:
            continue
        if (target := os.path.realpath(path)) in holds:
            found[path] = holds[target]
        elif credentials and _is_credential(difference.on_standby):
            found[path] = Hold([path], message("prepare-credentials", items=list_paths(credentials)))
    return found


def _is_credential(state: FileState | None) -> bool:
    return state is not None and state.is_pem
