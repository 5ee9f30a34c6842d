"""Resolves the backends that are given by DNS name. Each address of a name becomes one backend.

The agent resolves the names, not HAProxy, so that /etc/hosts and search domains apply, and so that a new
address is added and checked like any other new backend.

Invariants:
- A lookup delays HAProxy's start only while some name has no known address, and by at most `_FIRST_WAIT_S`.
- The last addresses of a name stay in use, also after a restart, while the name does not resolve.
"""

import asyncio
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from dataclasses import replace
from pathlib import Path

import msgspec

from agent.config.schema.balancer_pools import Pool, PoolMember
from agent.config.toml.host_port import HostPort
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from agent.system.threads import start_background_thread
from recovery_kits.contract import Finding

RESOLVE_INTERVAL_S = 10.0
_FIRST_WAIT_S = 1.0
_MAX_NAMED_FAILURES = 10  # A warning only counts any further names.
_Addresses = dict[str, tuple[str, ...]]


class MemberNames:
    """The addresses of one pool's named backends. Methods raise OSError if `file` cannot be accessed."""

    def __init__(self, pool: Pool, file: Path) -> None:
        self._pool, self._file = pool, file
        self._named = {member.name: member for member in pool.settings.named_members()}
        self._hosts = sorted({member.at.host for member in self._named.values()})
        self._stored: _Addresses | None = None  # The contents of the file, once it has been read.
        self._resolved = pool
        # The thread of the lookups writes these two. It is a daemon, because a lookup cannot be cancelled.
        self._found, self._errors = _Addresses(), dict[str, str]()
        self._lookups: Future[None] | None = None
        self._due_s = 0.0

    async def resolved_pool(self) -> Pool:
        """Return the pool with the known addresses in place of its names, and start any lookups
        that are due.
        """
        if not self._hosts:
            return self._pool
        is_first = self._stored is None
        stored = await asyncio.to_thread(self._read) if self._stored is None else self._stored
        lookups = self._start_lookups()
        if is_first and not stored.keys() >= set(self._hosts):
            await asyncio.to_thread(wait, [lookups], _FIRST_WAIT_S)
        addresses = stored | self._found.copy()
        if addresses != stored:
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(addresses))
        if addresses != self._stored:
            self._stored, self._resolved = addresses, await asyncio.to_thread(self._substitute, addresses)
        return self._resolved

    async def findings(self) -> list[Finding]:
        """Look up the names, and report those that do not resolve as a note. Nothing is stored."""
        if self._hosts:
            await asyncio.to_thread(wait, [self._start_lookups()], _FIRST_WAIT_S)
        return [] if (warning := self.warning) is None else [warning]

    @property
    def warning(self) -> Finding | None:
        """Return a note about the names whose last lookup failed, if there are any."""
        names = [f"{host} ({error})" for host, error in sorted(self._errors.copy().items())]
        if not names:
            return None
        if len(names) > _MAX_NAMED_FAILURES:
            names[_MAX_NAMED_FAILURES:] = [f"and {len(names) - _MAX_NAMED_FAILURES} more"]
        return Finding(
            f"cannot resolve backends of {self._pool.name}: {', '.join(names)}; their previous addresses, if "
            "any, stay in use",
            "correct the names in `members`, or repair DNS on this node",
            note=True,
            key=("pool", self._pool.name, "members"),
        )

    def expand(self, names: Iterable[str]) -> Iterator[str]:
        """Yield the names of the backends for which the given entries of `members` currently stand."""
        for name in names:
            if name in self._named:
                yield from (member.name for member in _at_addresses(self._named[name], self._stored or {}))
            else:
                yield name

    def _start_lookups(self) -> Future[None]:
        if self._lookups is None or (time.monotonic() >= self._due_s and self._lookups.done()):
            self._due_s = time.monotonic() + RESOLVE_INTERVAL_S
            self._lookups = start_background_thread("backend-names", self._look_up_all)
        return self._lookups

    def _look_up_all(self) -> None:
        for host in self._hosts:
            try:
                self._found[host] = look_up(host)
                self._errors.pop(host, None)
            except OSError as error:
                self._errors[host] = error.strerror or str(error)

    def _substitute(self, addresses: _Addresses) -> Pool:
        """Replace the names with `addresses`. An address that occurs twice keeps its first place
        and weight.
        """
        members = dict[HostPort, str]()
        for entry in self._pool.settings.each_member():
            for member in _at_addresses(entry, addresses):
                members.setdefault(member.at, f"{member.at} weight {member.weight}")
        # `drained` may refer to a name, and HAProxy's configuration does not use it.
        return replace(
            self._pool, settings=replace(self._pool.settings, members=tuple(members.values()), drained=())
        )

    def _read(self) -> _Addresses:
        stored = read_document(StoreKind.BACKEND_ADDRESSES, self._file, _Addresses).content or {}
        return {host: stored[host] for host in self._hosts if stored.get(host)}


def look_up(host: str) -> tuple[str, ...]:
    """Return the sorted IPv4 addresses of `host`, or else its IPv6 addresses. Blocks, and may raise OSError.

    A host with both kinds would otherwise be in the pool twice.
    """
    results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    addresses = sorted({str(endpoint[0]).partition("%")[0] for *_, endpoint in results})
    return tuple([address for address in addresses if ":" not in address] or addresses)


def _at_addresses(member: PoolMember, addresses: Mapping[str, tuple[str, ...]]) -> Iterator[PoolMember]:
    """Yield a backend for each address of a named `member`, or `member` itself if it has no entry."""
    for host in addresses.get(member.at.host, (member.at.host,)):
        yield PoolMember(HostPort(host, member.at.port), member.weight)
