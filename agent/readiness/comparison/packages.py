"""Read-only queries of the dpkg or rpm database. The coroutines may raise CommandFailed or OSError.

Invariants:
- A query returns a complete result, or raises an exception.
- Output that grows with a package is parsed in a worker thread.
"""

import asyncio
import hashlib
import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.system.files import user_paths
from agent.system.processes.programs import find_program
from recovery_kits.contract import Run
from recovery_kits.sdk.output import MAX_LISTING_BYTES, read_output

# The files that change with each installation. Query results are cached until one of them changes.
DATABASES = (
    "/var/lib/dpkg/status",
    *(f"/var/lib/rpm/{name}" for name in ("rpmdb.sqlite", "rpmdb.sqlite-wal", "Packages", "Packages.db")),
)
MAX_CACHED_QUERIES = 256
MAX_CACHED_CHARACTERS = 2 * MAX_LISTING_BYTES
_DPKG_BATCH = 4_000  # The kernel limits the length of a command line.
_RPM_BATCH = 100  # rpm's exit code counts the arguments without a match, and must stay below 126.
# The query tools exit with a small code if an argument has no match, and still print the other matches.
_ALLOW_NO_MATCH = '"$@"; [ $? -lt 126 ]'
# A pipeline has the exit code of grep, so descriptor 4 carries that of the query, which may have been killed.
_FILTERED = (
    'exec 3>&1; code=$({ { "$@"; echo $? >&4; } | grep -aF -e "$0" >&3; } 4>&1); '
    '[ $? -lt 2 ] && [ "$code" -lt 126 ]'
)
_ALGORITHMS = {32: "md5", 40: "sha1", 64: "sha256", 128: "sha512"}  # by the length of the hexadecimal digest
_VERSION = re.compile(r"[0-9][A-Za-z0-9.+~^:_-]*")
_DPKG_LIST = r"--showformat=${db:Status-Status} ${Package} ${Version} ${source:Package}\n"
_RPM_LIST = r"--queryformat=installed %{NAME} %{EPOCHNUM}:%{VERSION}-%{RELEASE} %{SOURCERPM}\n"
# rpm records no priorities, so these are the counterparts of Debian's required packages that have programs.
_RPM_BASE = (
    *("bash", "coreutils", "coreutils-single", "diffutils", "findutils", "gawk", "glibc", "glibc-common"),
    *("grep", "gzip", "hostname", "ncurses", "pam", "passwd", "rpm", "sed", "shadow-utils", "tar"),
    *("util-linux", "util-linux-core"),
)
_RPM_FILES = r"--queryformat=[%{FILEFLAGS:fflags}\t%{FILEDIGESTS}\t%{FILENAMES}\n]"
_RPM_PATHS = r"--queryformat=[%{=NAME}\t%{FILENAMES}\t\n]"


class Package(NamedTuple):
    """The version of an installed package, and the source package from which it was built."""

    version: str
    source: str


class PackageDatabase:
    """The installed packages of this host. A host without dpkg and rpm has none."""

    def __init__(self, run: Run) -> None:
        self._run, self._tool = run, ""
        self._cache, self._stamp = dict[tuple[str, ...], str](), list[int]()

    async def refresh(self) -> None:
        """Discard the cached results if a package has changed. Call this before each series of queries."""
        self._tool, stamp = await asyncio.to_thread(_inspect_databases)
        if stamp != self._stamp or not stamp:
            self._cache, self._stamp = {}, stamp

    @property
    def stamp(self) -> tuple[int, ...]:
        """Return a value that changes with each installation that `refresh` has seen."""
        return tuple(self._stamp)

    async def installed(self) -> dict[str, Package]:
        """Return the completely installed packages by name."""
        output = await self._query(*(("-qa", _RPM_LIST) if self._tool == "rpm" else ("--show", _DPKG_LIST)))
        rows = _find_rows(r"^(?:installed|triggers-\w+) (\S+) (\S+) (\S+)$", output)
        return await asyncio.to_thread(dict, ((name, Package(*fields)) for name, *fields in rows))

    async def owners(self, paths: Collection[str]) -> dict[str, str]:
        """Return the package of each of the absolute `paths` that belongs to exactly one."""
        found = await self.all_owners(paths)
        return {path: min(packages) for path, packages in found.items() if len(packages) == 1}

    async def all_owners(self, paths: Collection[str]) -> dict[str, set[str]]:
        """Return the packages of each of the absolute `paths` that belongs to any."""
        names = sorted({name for path in paths for name in spellings(path)})
        if not names:
            return {}
        if self._tool == "rpm":
            rows = await self._rpm_owners(sorted(paths))
        else:
            rows = []
            for start in range(0, len(names), _DPKG_BATCH):
                output = await self._query("--search", *map(_escape, names[start : start + _DPKG_BATCH]))
                rows += re.findall(r"^((?:\S+, )*\S+): (/.*)$", output, re.MULTILINE)
        found = dict[str, set[str]]()
        for packages, path in rows:
            found.setdefault(path, set()).update(name.partition(":")[0] for name in packages.split(", "))
        return {path: found[name] for path in paths for name in spellings(path) if name in found}

    async def owners_below(self, directories: Collection[str]) -> set[str]:
        """Return the packages that list a file or a directory below one of `directories`."""
        prefixes = sorted(f"{directory}/" for directory in directories)
        if not prefixes:
            return set()
        if self._tool == "rpm":
            wanted = "\n".join(f"\t{prefix}" for prefix in prefixes)
            output = await self._query("-qa", r"--queryformat=[%{=NAME}\t%{FILENAMES}\n]", containing=wanted)
            return await asyncio.to_thread(set, (name for (name,) in _find_rows(r"^(\S+)\t/", output)))
        output = await self._query("--search", *(f"{_escape(prefix)}*" for prefix in prefixes))
        rows = _find_rows(r"^((?:\S+, )*\S+): /", output)
        names = (name.partition(":")[0] for (row,) in rows for name in row.split(", "))
        return await asyncio.to_thread(set, names)

    async def build_time(self, package: str) -> float:
        """Return when the installed version of a package was built, in seconds since the epoch, or 0."""
        if self._tool == "rpm":
            output = await self._query("-q", r"--queryformat=%{BUILDTIME}\n", package)
            return max(map(float, re.findall(r"^\d+$", output, re.MULTILINE)), default=0)
        # dpkg keeps the times of a package's control files.
        output = await self._query("--control-path", package, "md5sums")
        path = re.search(r"^/.*$", output, re.MULTILINE)
        return (await asyncio.to_thread(Path(path[0]).stat)).st_mtime if path else 0

    def reinstall_command(self, package: str) -> str:
        """Return the command that unpacks the installed version of a package again."""
        return f"dnf reinstall {package}" if self._tool == "rpm" else f"apt-get install --reinstall {package}"

    async def describe_owner(self, path: str) -> str:
        """Return the name and version of the package that lists exactly `path`, or "" if none does.

        Agents of different releases compare this text, so its form must not change.
        """
        if self._tool == "rpm":
            output = await self._query("-qf", r"--queryformat=\t%{NAME} %{VERSION}-%{RELEASE}", path)
            return "".join(output.split("\t")[1:])  # rpm also prints a line for a file without a package.
        package = (await self._query("--search", path)).partition(":")[0]
        return package and await self._query("--show", "--showformat=${Package} ${Version}", package)

    async def conffiles(self, packages: Collection[str]) -> dict[str, str]:
        """Return the configuration files of `packages`, each with the digest of its packaged contents."""
        if not packages:
            return {}
        if self._tool == "rpm":
            rows = await self._rpm_files(sorted(packages))
            return await asyncio.to_thread(
                dict, ((path, digest) for flags, digest, path in rows if "c" in flags)
            )
        output = await self._query("--show", r"--showformat=${Conffiles}\n", *sorted(packages))
        return dict(re.findall(r"^ ?(/.*) ([0-9a-f]{32})(?: obsolete)?$", output, re.MULTILINE))

    async def files(self, packages: Collection[str]) -> list[str]:
        """Return the files and directories of `packages`."""
        if not packages:
            return []
        output = await self._query("-ql" if self._tool == "rpm" else "--listfiles", *sorted(packages))
        return await asyncio.to_thread(list, (path for (path,) in _find_rows(r"^(/.*)$", output)))

    async def base_system(self) -> set[str]:
        """Return the packages without which the host itself does not work."""
        if self._tool == "rpm":
            return set(_RPM_BASE)
        output = await self._query("--show", r"--showformat=${Priority} ${Package}\n")
        return set(re.findall(r"^required (\S+)$", output, re.MULTILINE))

    async def digests(self, package: str) -> dict[str, str]:
        """Return the digest of the packaged contents of each file of a package."""
        if self._tool == "rpm":
            rows = await self._rpm_files([package])
            return await asyncio.to_thread(dict, ((path, digest) for _, digest, path in rows))
        output = await self._query("--control-show", package, "md5sums")
        rows = _find_rows(r"^([0-9a-f]{32})  (.*)$", output)
        digests = await asyncio.to_thread(dict, ((f"/{path}", digest) for digest, path in rows))
        digests.update(await self.conffiles([package]))
        return digests

    async def is_newer(self, version: str, other: str) -> bool:
        """Return whether the package manager would treat `version` as an upgrade from `other`."""
        if version == other or not (_VERSION.fullmatch(version) and _VERSION.fullmatch(other)):
            return False
        if self._tool != "rpm":
            script = 'if dpkg --compare-versions "$0" gt "$1"; then echo newer; fi'
            return "newer" in await read_output(self._run, "sh", "-c", script, version, other)
        # Before rpm 4.16, vercmp compares only one of the epoch, the version and the release at a time.
        for ours, theirs in zip(re.split(r"[:-]", version), re.split(r"[:-]", other), strict=False):
            order = await self._query("--eval", f'%{{lua:print(rpm.vercmp("{ours}", "{theirs}"))}}')
            if order.strip() != "0":
                return order.strip() == "1"
        return False

    async def _rpm_owners(self, paths: list[str]) -> list[tuple[str, str]]:
        """Return a package and a path for each package that lists a spelling of one of `paths`.

        `rpm -qf` does not say to which argument an answer belongs, and would repeat a package's file list for
        each. It therefore only names the packages, and a second query selects the paths from their lists.
        """
        rows = list[tuple[str, str]]()
        for start in range(0, len(paths), _RPM_BATCH):
            batch = paths[start : start + _RPM_BATCH]
            output = await self._query("-qf", r"--queryformat=\t%{NAME}\n", *batch)
            if packages := sorted(set(re.findall(r"^\t(\S+)$", output, re.MULTILINE))):
                wanted = "\n".join(f"\t{name}\t" for path in batch for name in spellings(path))
                output = await self._query("-q", _RPM_PATHS, *packages, containing=wanted)
                rows += re.findall(r"^(\S+)\t(/.*)\t$", output, re.MULTILINE)
        return rows

    async def _rpm_files(self, packages: Iterable[str]) -> Iterator[tuple[str, ...]]:
        """Return an iterator over the flags, the digest and the path of each file of `packages`."""
        return _find_rows(r"^(\w*)\t(\w*)\t(/.*)$", await self._query("-q", _RPM_FILES, *packages))

    async def _query(self, *arguments: str, containing: str = "") -> str:
        """Return a query's output, or only the lines that contain one of the lines of `containing`."""
        if not self._tool:
            return ""
        cache = self._cache
        key = (containing, *arguments)
        if key not in cache:
            script = (_FILTERED, containing) if containing else (_ALLOW_NO_MATCH, "sh")
            command = ("sh", "-c", *script, self._tool, *arguments)
            output = await read_output(self._run, *command, max_bytes=MAX_LISTING_BYTES)
            characters = len(output) + sum(map(len, cache.values()))
            if len(cache) >= MAX_CACHED_QUERIES or characters > MAX_CACHED_CHARACTERS:
                cache.clear()
            cache[key] = output
        return cache[key]


def has_digest(path: Path, expected: str) -> bool | None:
    """Return whether a file has a package's digest, or None for an unknown algorithm. This blocks."""
    if len(expected) not in _ALGORITHMS:
        return None
    digest = hashlib.new(_ALGORITHMS[len(expected)], usedforsecurity=False)
    with user_paths.open_file(path) as opened:
        hashlib.file_digest(opened, lambda: digest)
    return digest.hexdigest() == expected


def _find_rows(pattern: str, output: str) -> Iterator[tuple[str, ...]]:
    """Yield the groups of each matching line. Unlike `re.findall`, this lets other threads run meanwhile."""
    for match in re.finditer(pattern, output, re.MULTILINE):
        yield match.groups()


def _escape(path: str) -> str:
    """Return a pattern of dpkg-query that matches only `path`."""
    return re.sub(r"([*?[\\])", r"\\\1", path)


def spellings(path: str) -> tuple[str, ...]:
    """Return the names under which a package may list a file on a host where /lib is a link to /usr/lib."""
    short = path.removeprefix("/usr")
    return (short, f"/usr{short}") if short.startswith(("/bin/", "/sbin/", "/lib/", "/lib64/")) else (path,)


def _inspect_databases() -> tuple[str, list[int]]:
    """Return the host's query tool or "", and the modification times of its database."""
    found = {name: Path(name).stat() for name in DATABASES if Path(name).exists()}
    # A host may have the other distribution's tool as well, with an empty database.
    uses_dpkg = DATABASES[0] in found and found[DATABASES[0]].st_size > 0
    tool = "dpkg-query" if uses_dpkg else "rpm"
    stamp = [status.st_mtime_ns for status in found.values() if status.st_size]
    return tool if find_program(tool) else "", stamp
