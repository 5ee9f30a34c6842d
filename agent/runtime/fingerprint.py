"""Fingerprints of the files, programs, users and other items that must be identical on every node.

A fingerprint is a short text such as a package version, a content digest or a numeric id.

Invariants:
- Disks and user databases are read in worker threads, so they never block the event loop.
- Nothing on the host is modified.
"""

from __future__ import annotations

import asyncio
import grp
import hashlib
import pwd
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from agent.executor.data_placement import is_on_system_disk
from agent.runtime.comparison.packages import PackageDatabase
from agent.runtime.comparison.scope import Scope
from agent.system.blocking import BlockingRunner
from agent.system.pem import parse_certificates
from recovery_kits.contract import CommandFailed, Run, Same

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

ABSENT = "absent"
KINDS = ("file", "program", "user", "group", "link", "listing", "locale")
MAX_HASHED_BYTES = 64 * 1024 * 1024  # A larger file is compared by its size instead of its digest.
_MAX_PEM_BYTES = 1024 * 1024
_MAX_CHAIN_LENGTH = 5  # A file with more certificates is a trust store.
_TIMEOUT_S = 3.0
_MAX_DISK_CALLS = 4
_NO_EXCLUSIONS = Scope()
_EMPTY = "an empty directory"

T = TypeVar("T")


class HostFacts:
    """Computes the fingerprints of items on this host."""

    def __init__(self, run: Run) -> None:
        self._run, self._slots = run, asyncio.Semaphore(_MAX_DISK_CALLS)
        self._blocking = BlockingRunner("the disk", timeout_s=_TIMEOUT_S, max_pending=2 * _MAX_DISK_CALLS)
        self.packages = PackageDatabase(run)

    async def fingerprints(self, items: Iterable[Same], scope: Scope = _NO_EXCLUSIONS) -> Mapping[Same, str]:
        """Return the fingerprint of each item on this host, omitting items that cannot be read."""
        values = dict[Same, str]()
        for item in dict.fromkeys(items):
            try:
                values[item] = await self._fingerprint(item, scope)
            except (CommandFailed, OSError):
                continue
        return values

    async def tree_fingerprints(self, entries: Iterable[Path], scope: Scope) -> dict[str, str]:
        """Return the fingerprint of each file and link that `entries` select. May raise OSError."""
        return await self._in_thread(
            lambda: {
                path: _link_fingerprint(path)
                if Path(path).is_symlink() or not Path(path).is_file()
                else _content_fingerprint(path, scope)
                for path in scope.expand(entries)
            }
        )

    async def is_host_local(self, item: Same) -> bool:
        """Return whether an item certainly belongs to this host, not to a disk that moves on failover."""
        if item.kind in {"user", "group", "locale"}:
            return True
        try:
            return await self._in_thread(lambda: is_on_system_disk(Path(item.name)))
        except OSError:
            return False

    async def _in_thread(self, work: Callable[[], T]) -> T:
        async with self._slots:
            return await self._blocking.run(work)

    async def _fingerprint(self, item: Same, scope: Scope) -> str:
        if item.kind == "program":
            return await self._program_fingerprint(item.name)
        if item.kind == "locale":
            installed = map(_normalize_locale, (await self._run("locale", "--all-locales")).split())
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


def _link_fingerprint(path: str) -> str:
    link = Path(path)
    return f"a link to {link.readlink()}" if link.is_symlink() else "no link" if link.exists() else ABSENT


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


def _file_fingerprint(path: str, scope: Scope = _NO_EXCLUSIONS) -> str:
    """Return a file's fingerprint: normally a digest, but a large file's size or a certificate's expiry."""
    file = Path(path)
    if not file.is_file():
        return ABSENT
    if file.stat().st_size <= MAX_HASHED_BYTES and (expiry := _certificate_expiry(file)) is not None:
        return f"valid until {expiry:%Y-%m-%d}"  # Each node may have its own certificate.
    return _content_fingerprint(path, scope)


def _content_fingerprint(path: str, scope: Scope) -> str:
    file = Path(path)
    if (size := file.stat().st_size) > MAX_HASHED_BYTES:
        return f"{size} bytes"
    if scope.settings(path):
        return f"contents {hashlib.sha256(scope.shared_part(path, file.read_bytes())).hexdigest()[:12]}"
    with file.open("rb") as opened:
        return f"contents {hashlib.file_digest(opened, 'sha256').hexdigest()[:12]}"


def days_left(path: Path) -> int | None:
    """Return the days until the certificate in `path` expires, or None without a readable certificate."""
    try:
        expiry = _certificate_expiry(path)
    except OSError:
        return None
    return None if expiry is None else (expiry - datetime.now(UTC)).days


def _certificate_expiry(path: Path) -> datetime | None:
    """Return the earliest expiry of the certificates in a PEM file, or None if none can be parsed."""
    return min((certificate.not_valid_after_utc for certificate in read_certificates(path)), default=None)


def read_certificates(path: Path) -> list[Certificate]:
    """Return the certificates in a PEM file, or none if it cannot be parsed. Performs blocking disk I/O."""
    with path.open("rb") as opened:
        text = opened.read(_MAX_PEM_BYTES)
    if b"-----BEGIN CERTIFICATE-----" not in text:
        return []
    try:
        return parse_certificates(text)
    except ValueError:
        return []


def is_credential(path: Path) -> bool:
    """Return whether a file holds a private key or a certificate chain. This blocks."""
    try:
        with path.open("rb") as opened:
            if b"PRIVATE KEY-----" in opened.read(_MAX_PEM_BYTES):
                return True
        return 0 < len(read_certificates(path)) <= _MAX_CHAIN_LENGTH
    except OSError:
        return False


def _user_fingerprint(name: str) -> str:
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        return ABSENT
    return f"uid {entry.pw_uid}"


def _group_fingerprint(name: str) -> str:
    try:
        return f"gid {grp.getgrnam(name).gr_gid}"
    except KeyError:
        return ABSENT
