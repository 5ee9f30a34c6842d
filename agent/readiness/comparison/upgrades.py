"""Recognizes the differences that arise from a newer package on a standby, or from the order of settings.

Invariants:
- A difference is attributed to an upgrade only if neither node has modified or deleted the packaged file.
- An older package on the standby is never accepted, because it may be unable to read the owner's data.
- The order is irrelevant only in a file without sections or inclusions that assigns each name once.
"""

import asyncio
import hashlib
import re
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec

from agent.comm.rpc import Method, PeerRpc, PeerUnavailableError, json_of
from agent.core.ids import NodeId
from agent.executor.starts.data_placement import resolve
from agent.readiness.comparison.packages import PackageDatabase, has_digest, spellings
from agent.system.blocking import DiskRunner
from recovery_kits.contract import CommandFailed

TIMEOUT_S = 12.0
_MAX_SETTINGS_BYTES = 256 * 1024
# A shell script, in which one variable may depend on an earlier one, has no space before the equals sign.
_ASSIGNMENT = re.compile(rb"(?!include)([\w.-]+)[ \t]+=")
_SCRIPTS = frozenset({".py", ".rb", ".lua", ".js", ".groovy", ".R"})  # These may have that space.


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """The source of a file on one host."""

    real_path: str
    package: str  # "" if the file belongs to no package
    is_intact: bool  # The file has its packaged contents, or it neither exists nor belongs to a package.
    unordered_digest: str = ""  # of the sorted lines, or "" if their order may matter


class OriginQuery(msgspec.Struct, frozen=True):
    """A request for the origins of files, and for the versions of their packages and of `packages`."""

    paths: list[str]
    packages: list[str]


class Origins(msgspec.Struct, frozen=True):
    """The origins by path, and the versions by package."""

    files: dict[str, Origin]
    versions: dict[str, str]


GET_ORIGINS = Method("file-origins", json_of(OriginQuery), json_of(Origins), TIMEOUT_S)


class Upgrades:
    """Both ends of the comparison of packaged files."""

    def __init__(self, packages: PackageDatabase, rpc: PeerRpc) -> None:
        self._packages, self._rpc, self._disk = packages, rpc, DiskRunner(TIMEOUT_S)
        rpc.register(GET_ORIGINS, self._find_origins)

    async def explain(
        self,
        owner: NodeId,
        paths: Collection[str],
        programs: Collection[str] = (),
        *,
        any_order: bool = False,
    ) -> dict[str, str]:
        """Return a note for each of the differing `paths` that an upgrade of this standby accounts for.

        Those that are `programs` may be links to a name that contains the version. With `any_order`, a file
        with the same settings in another order also gets a note. After an error, no path is accounted for.
        """
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._explain(owner, paths, programs, any_order=any_order) if paths else {}
        except CommandFailed, OSError, PeerUnavailableError:
            return {}

    async def _explain(
        self, owner: NodeId, paths: Collection[str], programs: Collection[str], *, any_order: bool
    ) -> dict[str, str]:
        ours = await self._find_origins(OriginQuery(sorted(paths), []))
        digests = {path: origin.unordered_digest for path, origin in ours.files.items() if any_order}
        if not (
            wanted := [path for path, origin in ours.files.items() if origin.is_intact or digests.get(path)]
        ):
            return {}
        theirs = await self._rpc.call(owner, GET_ORIGINS, OriginQuery(wanted, list(ours.versions)))
        installed = await self._packages.installed() if theirs.versions else {}
        notes = {
            name: f"the package {name} is newer on this standby ({installed[name].version}) than on {owner} "
            f"({version}); after a move, upgrade {owner} before the service returns to it"
            for name, version in theirs.versions.items()
            if name in installed and await self._packages.is_newer(installed[name].version, version)
        }
        reordered = {
            path: f"{path} has the same settings as on {owner}, but in another order"
            for path, origin in theirs.files.items()
            if origin.unordered_digest
            and origin.unordered_digest == digests.get(path)
            and origin.real_path == ours.files[path].real_path
        }
        return reordered | {
            path: notes[package]
            for path, origin in theirs.files.items()
            if origin.is_intact
            and ours.files[path].is_intact
            and (path in programs or origin.real_path in spellings(ours.files[path].real_path))
            and (package := ours.files[path].package or origin.package) in notes
        }

    async def _find_origins(self, query: OriginQuery) -> Origins:
        try:
            await self._packages.refresh()
            real = await self._disk.run(lambda: {path: str(resolve(Path(path))) for path in query.paths})
            owners, digests = await self._packages.owners(list(real.values())), dict[str, str]()
            for package in set(owners.values()):
                digests |= await self._packages.digests(package)
            files = await self._disk.run(
                lambda: {path: _origin(name, owners.get(name, ""), digests) for path, name in real.items()}
            )
            names = {*owners.values(), *query.packages}
            installed = await self._packages.installed() if names else {}
        except CommandFailed, OSError:
            return Origins({}, {})
        return Origins(files, {name: installed[name].version for name in names if name in installed})


def _origin(name: str, package: str, digests: Mapping[str, str]) -> Origin:
    path = Path(name)
    expected = next((digests[spelling] for spelling in spellings(name) if spelling in digests), "")
    is_intact = has_digest(path, expected) if path.is_file() else None
    if is_intact is None:
        is_intact = not package and not path.exists()
    return Origin(name, package, is_intact, _unordered_digest(path))


def _unordered_digest(path: Path) -> str:
    """Return a digest that ignores the order of a file's lines, or "" if that order may matter."""
    if path.suffix in _SCRIPTS or not path.is_file() or path.stat().st_size > _MAX_SETTINGS_BYTES:
        return ""
    lines = re.split(rb"\n(?![ \t])", path.read_bytes())  # An indented line continues the previous one.
    matches = [_ASSIGNMENT.match(line) for line in lines if not _is_comment(line)]
    names = {match[1].lower().replace(b"-", b"_") for match in matches if match}
    if not names or len(names) < len(matches):
        return ""
    return hashlib.sha256(b"\n".join(sorted(lines))).hexdigest()


def _is_comment(text: bytes) -> bool:
    return all(line.strip()[:1] in {b"", b"#"} for line in text.splitlines())
