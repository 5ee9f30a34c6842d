"""The owner's side: serves what an application was seen to use, and its facts about a standby's suspects.

Invariants:
- Nothing on the host is modified.
- The contents of a file are read again only after it has changed.
"""

import re
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path

import msgspec

from agent.comm.rpc import Method, PeerRpc, compressed, json_of
from agent.core.ids import HierarchyId
from agent.readiness.comparison.file_facts import MAX_HEAD_BYTES, Detail, find_owner_names, read_facts
from agent.readiness.comparison.fingerprint import DYNAMIC_IDS
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import is_distributed
from agent.readiness.comparison.usage import MAX_OBSERVED_FILES, is_archive
from agent.readiness.essentials.code import holds_code
from agent.readiness.essentials.faults import Fault, FileUse, Permissions
from agent.readiness.essentials.holdings import Holdings
from agent.readiness.essentials.learning import Learned
from agent.readiness.essentials.observations import Observation, load_observation
from agent.readiness.essentials.owner import TIMEOUT_S, HostEssentials
from recovery_kits.contract import Run
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.unit import QUERY_ERRORS

_CLOCK_TICK_S = 0.02  # The time of a file may lag behind the clock by one tick of the kernel.
_MAX_BYTES = 16 << 20


class UsedPaths(msgspec.Struct, frozen=True, kw_only=True):
    """The stored observation of a hierarchy, and what its units hold now."""

    error: str = ""
    observation: Observation = msgspec.field(default_factory=Observation)
    kept: dict[str, list[str]] = {}  # The files and sockets, by unit.
    archives: list[str] = []
    learned: Learned = msgspec.field(default_factory=Learned)


class Inquiry(msgspec.Struct, frozen=True, kw_only=True):
    """The paths about which a standby needs the owner's facts."""

    hierarchy: str
    files: list[FileUse] = []
    digests: list[str] = []  # Those of `files` whose contents are compared.
    directories: list[str] = []
    packages: list[str] = []  # The packages of the units.


class OwnerFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file that the owner still has."""

    user: str  # The name of the file's user, or "" for a dynamic user of systemd.
    is_usable: bool  # The file is not empty, and the units can read it.
    digest: str = ""
    package: str = ""
    holds_code: bool = False  # The file is an archive of code, whatever its name.
    is_private: bool = False  # Not every user may read the file.


class OwnerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The response to an `Inquiry`."""

    error: str = ""
    files: dict[str, OwnerFile] = {}
    # For each directory that the owner has, the nearest one at or above it that no start creates.
    directories: dict[str, str] = {}
    versions: dict[str, str] = {}  # The versions of the units' and the files' packages.


GET_USED = Method("used-paths", json_of(str), compressed(json_of(UsedPaths), _MAX_BYTES), TIMEOUT_S)
EXAMINE = Method(
    "examine-paths",
    compressed(json_of(Inquiry), _MAX_BYTES),
    compressed(json_of(OwnerFacts), _MAX_BYTES),
    TIMEOUT_S,
)


class UsedPathsServer:
    """The handler of the standbys' requests."""

    def __init__(
        self, host: HostEssentials, *, run: Run, rpc: PeerRpc, packages: PackageDatabase, state_dir: Path
    ) -> None:
        self._host = host
        self._run = run
        self._packages = packages
        self._state_dir = state_dir
        rpc.register(GET_USED, self._handle_used_request)
        rpc.register(EXAMINE, self._handle_inquiry)

    async def _handle_used_request(self, name: str) -> UsedPaths:
        try:
            if not (holdings := await self._host.find_holdings(HierarchyId(name))):
                return UsedPaths()
            observation = await self._host.disk.run(partial(load_observation, self._state_dir, name))
            learned = await self._host.find_learned(HierarchyId(name))
        except QUERY_ERRORS as error:
            return UsedPaths(error=str(error))
        return UsedPaths(
            observation=observation,
            kept={unit: held.kept for unit, held in holdings.items()},
            archives=[path for held in holdings.values() for path in held.archives],
            learned=learned,
        )

    async def _handle_inquiry(self, inquiry: Inquiry) -> OwnerFacts:
        try:
            files = await self._host.disk.run(partial(_examine_files, inquiry.files, set(inquiry.digests)))
            holdings = await self._host.find_holdings(HierarchyId(inquiry.hierarchy))
            directories = await self._find_uncreated(inquiry.directories, list(holdings.values()))
            await self._packages.refresh()
            packages = await self._find_packages([use for use in inquiry.files if use.path in files])
            installed = await self._packages.installed()
        except QUERY_ERRORS as error:
            return OwnerFacts(error=str(error))
        names = {*inquiry.packages, *packages.values()}
        return OwnerFacts(
            files={
                path: msgspec.structs.replace(file, package=packages.get(path, ""))
                for path, file in files.items()
            },
            directories=directories,
            versions={name: installed[name].version for name in names if name in installed},
        )

    async def _find_packages(self, uses: Collection[FileUse]) -> dict[str, str]:
        """Return the package of each file. An unlisted file in /usr gets that of its directory."""
        paths = [use.path for use in uses]
        generated = [use.path for use in uses if is_distributed(use.path) and not use.is_program]
        parents = {path: str(Path(path).parent) for path in generated}
        owners = await self._packages.owners({*paths, *parents.values()})
        return {
            path: name for path in paths if (name := owners.get(path) or owners.get(parents.get(path, "")))
        }

    async def _find_uncreated(
        self, directories: Sequence[str], holdings: Sequence[Holdings]
    ) -> dict[str, str]:
        existing = await self._host.disk.run(lambda: [path for path in directories if Path(path).is_dir()])
        if not (existing and holdings):
            return {}
        lineages = {path: [path, *map(str, Path(path).parents)] for path in existing}
        paths = sorted({path for lineage in lineages.values() for path in lineage})
        # Python cannot read the time of a file's creation. `stat` prints 0 if the filesystem has none.
        output = await read_output(self._run, "stat", "--format=%.3W %n", "--", *paths)
        born_at = {path: float(time) for time, path in re.findall(r"^([\d.]+) (/.*)$", output, re.MULTILINE)}
        started_at = min(held.started_at for held in holdings) - _CLOCK_TICK_S

        def is_created(path: str) -> bool:
            return born_at.get(path, 0) >= started_at or any(held.start.may_create(path) for held in holdings)

        return {
            path: next((parent for parent in lineage if not is_created(parent)), "/")
            for path, lineage in lineages.items()
        }


def _examine_files(uses: Sequence[FileUse], compared: Collection[str]) -> dict[str, OwnerFile]:
    permissions = Permissions()
    files = dict[str, OwnerFile]()
    for use in uses:
        fault = permissions.find_fault(use)
        if fault is not None and fault[0] is Fault.MISSING:
            continue
        with suppress(FileNotFoundError, PermissionError):
            status = Path(use.path).stat()
            files[use.path] = OwnerFile(
                user="" if status.st_uid in DYNAMIC_IDS else find_owner_names(status)[0],
                is_usable=fault is None and stat.S_ISREG(status.st_mode),
                digest=compute_digest(use.path) if use.path in compared else "",
                holds_code=stat.S_ISREG(status.st_mode) and _holds_code(use.path),
                is_private=not status.st_mode & stat.S_IROTH,
            )
    return files


def _holds_code(path: str) -> bool:
    with suppress(PermissionError):  # The file is still needed.
        return holds_code(path)
    return False


def compute_digest(path: str) -> str:
    """Return the digest of a file, or the size of large state. This blocks, and may raise OSError."""
    status = Path(path).stat()
    is_code = is_archive(path) or _holds_code(path)
    if status.st_size > MAX_HEAD_BYTES and not is_code:
        return str(status.st_size)
    return _read_digest(path, (status.st_ino, status.st_size, status.st_ctime_ns))


@lru_cache(maxsize=MAX_OBSERVED_FILES)
def _read_digest(path: str, _stamp: tuple[int, ...]) -> str:
    facts = read_facts(path, details=[Detail.SHARED_DIGEST], follow_links=True)
    return facts.details.get(Detail.SHARED_DIGEST, "")
