"""The owner's side: lists the covered files, proves their changes, and serves their contents.

Invariants:
- A proof and a file are served only for the state of all files that the standby has listed.
- While no file changes, a request only reads the status of the files and their directories.
"""

import asyncio
import socket
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from agent.api.requests.files import FileContent
from agent.api.requests.follow import TIMEOUT_S, Listing, Proof, Query
from agent.core.ids import HierarchyId, Tag
from agent.readiness.application_files import ApplicationFiles
from agent.readiness.comparison.discovery import find_declared
from agent.readiness.comparison.history import read_files
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import TREE, Scope
from agent.readiness.comparison.spares import find_agreed_spares
from agent.readiness.comparison.versions import Version
from agent.readiness.files import disk
from agent.readiness.files.descriptions import describe_error
from agent.readiness.follow import bindings, coverage
from agent.readiness.follow.coverage import Coverage, Reader, Sources
from agent.readiness.follow.methods import GET_FILE, GET_LISTING, GET_PROOF, GET_RELIANCE
from agent.readiness.follow.placements import Placements
from agent.readiness.follow.proof import Prover
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner
from recovery_kits.contract import Run
from recovery_kits.systemd.unit import QUERY_ERRORS, query_unit

DISK_TIMEOUT_S = TIMEOUT_S - 5  # A survey reads all compared files.
DISCOVERY_TTL_S = 3_600.0  # A new package or unit can add files without a change to the known ones.
_DATABASE_KITS = frozenset({"postgresql", "mariadb", "mysql"})


class _Cached(NamedTuple):
    coverage: Coverage
    config_digest: str
    expires_at: float


def _find_spares(paths: Collection[str], sources: Sources, recorded: Mapping[str, Version]) -> set[str]:
    """Return the spare copies among `paths`, which neither follow nor hold other changes. This blocks."""
    entries = [*sources.named, *sources.declared, *sources.listings, *sources.used]
    agreed = {path for path, version in recorded.items() if version.is_agreed}
    return find_agreed_spares(paths, entries, agreed)


async def find_readers(
    run: Run, packages: PackageDatabase, tag: Tag, unit: str, *, scope: Scope
) -> list[Reader]:
    """Return a unit and the services that it groups or triggers, each with its own files."""
    status = await query_unit(run, unit)
    readers = list[Reader]()
    for name in (*status.members, *status.activates, unit):
        own = status if name == unit else await query_unit(run, name)
        entries = await find_declared(run, packages, [name], scope)
        if name == unit:
            entries = [entry for entry in entries if not any(entry in other.entries for other in readers)]
        is_daemon = name.endswith(".service") and own.active == "active" and not own.is_wrapper
        drop_ins = Path(f"/etc/systemd/system/{name}.d", TREE)
        readers.append(Reader(tag, name, (*entries, drop_ins), is_daemon))
    return readers


def describe_needs(
    current: Coverage,
    paths: Collection[str],
    *,
    pids: Collection[int],
    managed: Collection[str],
    scope: Scope,
) -> Proof:
    """Return the addresses, names, users and paths on which files and processes rely here. This blocks."""
    changed = [path for path in paths if path in current.mentions]
    named = {path for file in changed for path in current.mentions[file]}
    return Proof(
        addresses=bindings.find_addresses(pids, managed),
        own_words=bindings.find_own_words(changed, managed, scope),
        host_name=socket.gethostname().partition(".")[0],
        users=bindings.find_users(pids),
        prerequisites=coverage.find_prerequisites(named, scope),
    )


class SettingsOwner:
    """Answers the standbys of the hierarchies that this node owns."""

    def __init__(self, context: ServiceContext, readiness: ApplicationFiles, prover: Prover) -> None:
        self._context = context
        self._files = readiness
        self._prover = prover
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._cache = dict[HierarchyId, _Cached]()
        self._placements = Placements()
        context.rpc.register(GET_LISTING, self._handle_listing_request)
        context.rpc.register(GET_PROOF, self._handle_proof_request)
        context.rpc.register(GET_RELIANCE, self._handle_reliance_request)
        context.rpc.register(GET_FILE, self._handle_file_request)

    def _is_running(self, name: HierarchyId) -> bool:
        context = self._context
        if name not in context.config.follow or context.cluster.owner_of(name) != context.me:
            return False
        local = context.cluster.local_hierarchies()[name]
        return (
            local.in_service
            and local.all_active
            and not (local.is_leaving or local.failure or local.unrepaired)
        )

    async def _handle_listing_request(self, query: Query) -> Listing:
        name = query.hierarchy
        if not self._is_running(name):
            return Listing()
        try:
            async with asyncio.timeout(TIMEOUT_S - 1):
                current = await self._survey(name)
                if current.token == query.token:
                    return Listing(token=current.token)
                scope = self._files.scope(name)
                recorded = await self._files.history.versions(name)
                deleted = await self._disk.run(lambda: current.select_deleted(recorded, scope))
                removed = await self._disk.run(lambda: current.select_deleted_settings(recorded, scope))
                covered = {*current.covered, *deleted}
                offered = {**dict.fromkeys(removed, False), **current.offered}
                spares = await self._disk.run(
                    lambda: _find_spares({*covered, *current.needed, *offered}, current.sources, recorded)
                )
        except QUERY_ERRORS as error:
            return Listing(error=describe_error(error))
        return Listing(
            token=current.token,
            covered=sorted(covered - spares),
            needed=sorted(set(current.needed) - spares),
            offered={path: value for path, value in offered.items() if path not in spares} or UNSET,
        )

    async def _survey(self, name: HierarchyId) -> Coverage:
        digest = self._context.config.digest
        cached = self._cache.get(name)
        is_valid = (
            cached is not None and cached.config_digest == digest and time.monotonic() < cached.expires_at
        )
        if cached is not None and is_valid and await self._disk.run(cached.coverage.is_current):
            return cached.coverage
        scope = self._files.scope(name)
        sources = await self._find_sources(name, scope)
        current = await self._disk.run(lambda: coverage.survey(sources, scope))
        await self._disk.run(
            lambda: self._find_placements(current.mentions)
        )  # An early bound is a close one.
        self._cache = {
            other: entry for other, entry in self._cache.items() if other in self._context.config.follow
        }
        self._cache[name] = _Cached(current, digest, time.monotonic() + DISCOVERY_TTL_S)
        return current

    def _find_placements(self, paths: Iterable[str]) -> dict[Path, float]:
        directories = {Path(path).parent for path in paths}
        return {directory: self._placements.find_latest(directory) for directory in directories}

    async def _find_sources(self, name: HierarchyId, scope: Scope) -> Sources:
        config = self._context.config
        readers = list[Reader]()
        for resource in (
            item for spec in config.cluster.hierarchies if spec.name == name for item in spec.resources
        ):
            things = [thing.name.partition(" ") for thing in resource.touches]
            if units := [unit for kind, _, unit in things if kind == "unit"]:
                readers += await find_readers(
                    self._files.run_command, self._files.packages, resource.tag, units[0], scope=scope
                )
            elif config.resources[resource.tag].kit in _DATABASE_KITS:
                readers.append(Reader(resource.tag, "", (), is_daemon=True))
        return coverage.select_sources(await self._files.needs.compared_on_owner(name), readers)

    async def _current(self, query: Query) -> Coverage | None:
        """Return the coverage that a standby has listed, or None if it is outdated."""
        current = await self._survey(query.hierarchy) if self._is_running(query.hierarchy) else None
        return current if current is not None and current.token == query.token else None

    async def _handle_proof_request(self, query: Query) -> Proof:
        try:
            async with asyncio.timeout(TIMEOUT_S - 1):
                current = await self._current(query)
                proof = None if current is None else await self._prove(query, current)
                return proof if proof and await self._current(query) else Proof(is_current=False)
        except QUERY_ERRORS as error:
            return Proof(error=describe_error(error))

    async def _prove(self, query: Query, current: Coverage) -> Proof:
        scope = self._files.scope(query.hierarchy)
        readings = await self._disk.run(lambda: read_files(query.paths, scope))
        # The directory of a deleted file may have changed again since the deletion was recorded.
        recorded = await self._files.history.versions(query.hierarchy)
        deletions = {path: version.changed_at for path, version in recorded.items() if not version.digest}
        changed_at = {
            path: reading.changed_at if reading.digest else deletions.get(path) or reading.changed_at
            for path, reading in readings.items()
        }
        placed_at = await self._disk.run(lambda: self._find_placements(changed_at))
        changed_at = {path: max(at, placed_at[Path(path).parent]) for path, at in changed_at.items()}
        if gap := await self._prover.find_gap(query.hierarchy, current, changed_at):
            return Proof(lacks=gap)
        proof = await self._describe_reliance(query, current)
        return replace(proof, packages=await self._prover.find_versions(self._files.packages, current))

    async def _handle_reliance_request(self, query: Query) -> Proof:
        if self._context.cluster.owner_of(query.hierarchy) != self._context.me:
            return Proof(error=f"this node does not own {query.hierarchy}")
        try:
            async with asyncio.timeout(TIMEOUT_S - 1):
                return await self._describe_reliance(query, await self._survey(query.hierarchy))
        except QUERY_ERRORS as error:
            return Proof(error=describe_error(error))

    async def _describe_reliance(self, query: Query, current: Coverage) -> Proof:
        scope = self._files.scope(query.hierarchy)
        pids = await self._prover.find_pids(current)
        managed = bindings.list_managed(self._context.config.cluster.hierarchies)
        managed |= await self._prover.find_moving_addresses()
        return await self._disk.run(
            lambda: describe_needs(current, query.paths, pids=pids, managed=managed, scope=scope)
        )

    async def _handle_file_request(self, query: Query) -> FileContent:
        """Serve one covered or offered file. The next listing shows that it was read in the listed state."""
        cached = self._cache.get(query.hierarchy)
        if cached is None or len(query.paths) != 1 or query.paths[0] not in cached.coverage.mentions:
            return FileContent(error="the file is not covered")
        scope = self._files.scope(query.hierarchy)
        try:
            return await self._disk.run(lambda: disk.read_content(Path(query.paths[0]), scope))
        except OSError as error:
            return FileContent(error=describe_error(error))
