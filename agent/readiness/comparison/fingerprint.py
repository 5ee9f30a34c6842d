"""Fingerprints of the files, programs, users and other items that must be identical on every node.

A fingerprint is a short text such as a package version, a content digest or a numeric id.

Invariants:
- Disks and user databases are read in worker threads, so they never block the event loop.
- Nothing on the host is modified.
"""

import asyncio
import errno
import grp
import os
import pwd
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from agent.readiness.comparison import file_rules
from agent.readiness.comparison.file_cache import FileCache
from agent.readiness.comparison.file_facts import NO_EXCLUSIONS, Detail, FileFacts, FileKind, read_facts
from agent.readiness.comparison.file_rules import ABSENT
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import SCAN_TIMEOUT_S, Scope
from agent.system.blocking import BlockingRunner, QueueingRunner
from recovery_kits.contract import CommandFailed, Run, Same
from recovery_kits.sdk.output import read_output

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

KINDS = ("file", "program", "user", "group", "link", "listing", "locale")
_MAX_CHAIN_LENGTH = 5  # A file with more certificates is a trust store.
_TIMEOUT_S = 3.0
_MAX_DISK_CALLS = 4
_EMPTY = "an empty directory"
DYNAMIC_IDS = range(61_184, 65_520)  # systemd allocates these at each start of a unit with DynamicUser.
_ALLOCATED_IDS = Path("/run/systemd/dynamic-uid")


class HostFacts:
    """Computes the fingerprints of items on this host."""

    def __init__(self, run: Run) -> None:
        self._run, self._slots = run, asyncio.Semaphore(_MAX_DISK_CALLS)
        self._blocking = BlockingRunner("the disk", timeout_s=_TIMEOUT_S, max_pending=2 * _MAX_DISK_CALLS)
        self._scanner = QueueingRunner("the disk", timeout_s=SCAN_TIMEOUT_S, max_pending=_MAX_DISK_CALLS)
        self.packages = PackageDatabase(run)

    async def fingerprints(self, items: Iterable[Same], scope: Scope = NO_EXCLUSIONS) -> Mapping[Same, str]:
        """Return the fingerprint of each item on this host, omitting items that cannot be read."""
        values = dict[Same, str]()
        for item in dict.fromkeys(items):
            try:
                values[item] = await self._fingerprint(item, scope)
            except CommandFailed, OSError:
                continue
        return values

    async def tree_fingerprints(self, entries: Iterable[Path], scope: Scope) -> dict[str, str]:
        """Return the fingerprint of each file and link that `entries` select. May raise OSError."""
        return await self._scanner.run(
            lambda: {path: _TREE_FINGERPRINTS.get(path, scope) for path in scope.expand(entries)}
        )

    async def select_moving(self, names: Iterable[str], scope: Scope) -> set[str]:
        """Return the paths among `names` that lead to storage that follows the service, if that is known."""
        paths = [name for name in names if name.startswith("/")]
        try:
            return await self._in_thread(lambda: {path for path in paths if scope.moves(Path(path))})
        except OSError:
            return set()

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        async with self._slots:
            return await self._blocking.run(work)

    async def _fingerprint(self, item: Same, scope: Scope) -> str:
        if item.kind == "program":
            return await self._program_fingerprint(item.name)
        if item.kind == "locale":
            locales = await read_output(self._run, "locale", "--all-locales")
            installed = map(_normalize_locale, locales.split())
            return "it installed" if _normalize_locale(item.name) in installed else ABSENT
        if item.kind == "file":
            return await self._in_thread(lambda: _file_fingerprint(item.name, scope))
        if item.kind == "listing":
            return await self._in_thread(lambda: _listing_fingerprint(item.name, scope))
        compute = {
            "user": _user_fingerprint,
            "group": _group_fingerprint,
            "link": _link_fingerprint,
        }[item.kind]
        return await self._in_thread(lambda: compute(item.name))

    async def _program_fingerprint(self, path: str) -> str:
        """Return the package name and version of a program, or its file fingerprint if no package owns it."""
        if not await self._in_thread(Path(path).is_file):
            return ABSENT
        await self.packages.refresh()
        package = await self.packages.describe_owner(path)
        return package or await self._in_thread(lambda: _file_fingerprint(path))


def _normalize_locale(name: str) -> str:
    """Return one spelling for names such as en_US.UTF-8 and en_US.utf8, which denote the same locale."""
    return name.lower().replace("-", "")


def _read(
    path: Path | str,
    scope: Scope = NO_EXCLUSIONS,
    details: Collection[Detail] = (),
    *,
    follow_links: bool = False,
) -> FileFacts:
    """Return the state of a path. A path that can lead to no file, such as a loop of links, is missing."""
    try:
        return read_facts(path, scope, details, follow_links=follow_links)
    except ValueError:  # The path contains a null byte.
        return FileFacts(FileKind.MISSING)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        return FileFacts(FileKind.MISSING)


def _tree_fingerprint(path: str, scope: Scope) -> str:
    return file_rules.tree_fingerprint(_read(path, scope, [Detail.SHARED_DIGEST]))


_TREE_FINGERPRINTS = FileCache(_tree_fingerprint)


def _link_fingerprint(path: str) -> str:
    return file_rules.link_fingerprint(_read(path))


def _listing_fingerprint(pattern: str, scope: Scope) -> str:
    directory, names = Path(pattern).parent, Path(pattern).name
    if not directory.is_dir():
        return ABSENT
    return (
        ", ".join(sorted(path.name for path in directory.glob(names) if not scope.accepts(str(path))))
        or _EMPTY
    )


def differing_paths(item: Same, ours: str, theirs: str) -> list[str]:
    """Return the files that make two fingerprints of an item differ."""
    if item.kind != "listing":
        return [item.name] if item.kind in {"file", "program"} else []
    names = (set(ours.split(", ")) ^ set(theirs.split(", "))) - {ABSENT, _EMPTY}
    return [str(Path(item.name).parent / name) for name in sorted(names)]


def _file_fingerprint(path: str, scope: Scope = NO_EXCLUSIONS) -> str:
    return file_rules.named_fingerprint(_read(path, scope, [Detail.SHARED_DIGEST], follow_links=True))


def days_left(path: Path) -> int | None:
    """Return the days until the certificate in `path` expires, or None without a readable certificate."""
    try:
        expiry = file_rules.earliest_expiry(read_facts(path, follow_links=True))
    except OSError:
        return None
    return None if expiry is None else (expiry - datetime.now(UTC)).days


def read_certificates(path: Path) -> list[Certificate]:
    """Return the certificates in a PEM file, or none if it cannot be parsed. Performs blocking disk I/O."""
    facts = read_facts(path, follow_links=True)
    if facts.kind is FileKind.MISSING:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
    return file_rules.list_certificates(facts)


def is_credential(path: Path) -> bool:
    """Return whether a file holds a private key or a certificate chain. This blocks."""
    try:
        facts = read_facts(path, follow_links=True)
    except OSError:
        return False
    return (
        b"PRIVATE KEY-----" in facts.head or 0 < len(file_rules.list_certificates(facts)) <= _MAX_CHAIN_LENGTH
    )


def _user_fingerprint(name: str) -> str:
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        return ABSENT
    return ABSENT if _is_dynamic(entry.pw_uid) else f"uid {entry.pw_uid}"


def _group_fingerprint(name: str) -> str:
    try:
        entry = grp.getgrnam(name)
    except KeyError:
        return ABSENT
    return ABSENT if _is_dynamic(entry.gr_gid) else f"gid {entry.gr_gid}"


def _is_dynamic(number: int) -> bool:
    """Return whether systemd has created an account for a running unit, as it would on any other node."""
    return number in DYNAMIC_IDS and (_ALLOCATED_IDS / str(number)).exists()
