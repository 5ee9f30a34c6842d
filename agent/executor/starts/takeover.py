"""Collects what a resource needs for a takeover on its owner, and verifies those needs on a standby.

Invariants:
- Nothing on the host is modified.
- Whatever cannot be determined is reported as an uncertain finding, and never omitted.
- Only `kage ready` and `kage check` report these findings. They never block a configuration or a failover.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from agent.api.reports.readiness_checks import CheckId
from agent.core.ids import Tag
from agent.core.model import Cluster
from agent.core.text.phrases import Phrase, Text, message
from agent.executor.checks.check_runner import describe_error, own_finding
from agent.executor.kit_output import separating_errors
from agent.executor.starts.data_placement import Placement, StorageMap
from agent.executor.starts.needed_directories import find_uncreated
from agent.system.blocking import BlockingRunner
from agent.system.files import user_paths
from agent.system.systemd import tmpfiles
from agent.system.text import shell_word
from recovery_kits.contract import Finding, Kit, NeededFile, ProvidesStorage, Run, Same, VerifiesTakeover
from recovery_kits.linux.disk_format import DiskFormat, HasDiskFormat, check_format
from recovery_kits.linux.sockets import conflicting_listeners
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.output import read_output
from recovery_kits.sdk.takeover import NeededDirectory

# The time for one resource to list or verify its needs. A database starts several programs for that, on an
# owner that may be saturated. A readiness check waits for the owner and then for the standby.
KIT_TIMEOUT_S = 20.0
_MAX_DISK_CALLS = 4
_MAX_KEY_BYTES = 1 << 16
# The arguments are pairs of a test(1) operator and a path. The script prints one word for each pair.
_ACCESS_SCRIPT = 'while [ $# -gt 0 ]; do if test "$1" "$2"; then echo yes; else echo no; fi; shift 2; done'


@dataclass
class Expectations:
    """The owner's expectations of a standby for one resource. This class is part of the peer protocol."""

    findings: list[Finding] = field(default_factory=list)  # the problems that the owner has found itself
    files: list[NeededFile] = field(default_factory=list)
    listeners: list[tuple[str, int]] = field(default_factory=list)
    identity: dict[str, str] = field(default_factory=dict)
    storage: dict[str, str] = field(default_factory=dict)  # the identity of each shared storage resource
    disk_format: DiskFormat | None = None
    directories: list[NeededDirectory] = field(default_factory=list)


@asynccontextmanager
async def uncertain_on_error(
    kit: Kit[Any] | None, findings: list[Finding], subject: str
) -> AsyncIterator[None]:
    """Limit the duration of a block that calls a kit, and add any failure to `findings` as uncertain."""
    try:
        async with asyncio.timeout(KIT_TIMEOUT_S):
            with separating_errors(kit) if kit else nullcontext():
                yield
    except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
        reason, output = describe_error(error)
    else:
        return
    remedy = "fix this error, then run the check again"
    reason = reason or f"there was no result within {KIT_TIMEOUT_S:g} s"
    findings.append(Finding(f"cannot determine {subject}: {reason}", remedy, certain=False, output=output))


class TakeoverVerifier:
    """Performs this node's part of verifying a takeover, for kits that implement `VerifiesTakeover`."""

    def __init__(self, run: Run) -> None:
        self._run, self._slots = run, asyncio.Semaphore(_MAX_DISK_CALLS)
        self._disk = BlockingRunner("the disk", timeout_s=KIT_TIMEOUT_S / 2, max_pending=2 * _MAX_DISK_CALLS)

    async def check_data(
        self, cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tag: Tag, unverified: Collection[Path]
    ) -> Placement:
        """Check that the data of a resource, as far as this node can see it, follows the service."""
        kit, placement = kits[tag], Placement()
        if isinstance(kit, VerifiesTakeover):
            async with uncertain_on_error(kit, placement.findings, "where the data is stored"):
                paths = await kit.data_paths()
                return await self._in_thread(lambda: StorageMap(cluster, kits, tag, unverified).check(paths))
        return placement

    async def collect(
        self, cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tag: Tag, unverified: Collection[Path]
    ) -> tuple[Expectations, list[Same]]:
        """Return, on the owner, what a standby needs for a resource, and the items to compare with it.

        The items of a kit that implements `VerifiesTakeover` exclude those that move with the service.
        """
        kit, expected, items = kits[tag], Expectations(), list[Same]()
        async with uncertain_on_error(kit, expected.findings, "what a standby needs"):
            if isinstance(kit, HasDiskFormat):
                expected.disk_format = await kit.disk_format()
            if not isinstance(kit, VerifiesTakeover):
                return expected, list(await kit.relies_on())
            placement = await self.check_data(cluster, kits, tag, unverified)
            expected.findings += placement.findings
            expected.storage = {other: await _storage_identity(kits[other]) for other in placement.shared}
            needs = await kit.takeover_needs()
            expected.identity, expected.listeners = dict(needs.identity), list(needs.listeners)
            same = [*await kit.relies_on(), *needs.same]
            storage = await self._in_thread(lambda: StorageMap(cluster, kits, tag, unverified))
            items = await self._in_thread(lambda: _host_items(storage, same))
            items += [Same("link", str(link)) for link in placement.host_links]
            expected.files, moving = await self._in_thread(lambda: _split_files(storage, needs.files))
            expected.directories = await self._in_thread(
                lambda: _host_directories(storage, needs.directories)
            )
            expected.findings += await self._check_files(moving, kit.tools.node)
        return expected, list(dict.fromkeys(items))

    async def verify(
        self,
        kits: Mapping[Tag, Kit[Any]],
        tag: Tag,
        expected: Expectations,
        owner: str,
        *,
        gets_data: bool = False,
    ) -> list[Finding]:
        """Return the ways in which this standby fails to meet the owner's expectations for a resource.

        `gets_data` is true if a dependency would bring the resource's data to this node in a takeover.
        """
        findings = list(expected.findings)
        async with uncertain_on_error(kits.get(tag), findings, f"whether this standby has what {owner} uses"):
            findings += await self._check_files(expected.files, message("this-standby"))
            findings += await self._check_directories(expected.directories)
            if expected.disk_format is not None:
                findings += await check_format(expected.disk_format, owner, self._run)
            if expected.listeners:
                findings += await self._in_thread(lambda: _occupied_ports(expected.listeners))
            for other, theirs in expected.storage.items():
                if (ours := await _storage_identity(kits.get(Tag(other)))) != theirs:
                    problem = message("shortfall-storage", tag=other, ours=ours, theirs=theirs, owner=owner)
                    remedy = f"put {other} on a mirror, an EBS volume or storage that both nodes share"
                    findings.append(own_finding(problem, remedy))
            identity = await _standby_identity(kits.get(tag))
            for name, theirs in expected.identity.items():
                if (ours := identity.get(name, theirs if gets_data else "none")) != theirs:
                    problem = message("shortfall-differs", item=name, ours=ours, theirs=theirs, owner=owner)
                    findings.append(own_finding(problem, f"set up this standby to use the same as {owner}"))
        return findings

    async def _check_directories(self, directories: Collection[NeededDirectory]) -> list[Finding]:
        """Return a finding for each directory that neither this host nor its user would create."""
        findings = list[Finding]()
        for directory in await find_uncreated(self._run, directories):
            problem = message(
                "shortfall-uncreated", item=directory.path, why=directory.why, name=directory.user
            )
            remedy = await self._in_thread(partial(tmpfiles.describe_remedy, directory.path, directory.user))
            findings.append(replace(own_finding(problem, remedy), code=CheckId.NEEDED_DIRECTORY.value))
        return findings

    async def _check_files(self, files: Collection[NeededFile], where: Text) -> list[Finding]:
        """Return a finding for each file that its user could not use on this node, which `where` names."""
        findings = list[Finding]()
        for user in sorted({file.user for file in files}):
            opened = [file for file in files if file.user == user]
            findings += await self._check_files_of(user, opened, where)
        return findings

    async def _check_files_of(self, user: str, files: list[NeededFile], where: Text) -> list[Finding]:
        try:
            switch = await self._in_thread(lambda: as_user(user))
        except KeyError:
            problem = message("shortfall-no-user", item=user, where=where)
            return [own_finding(problem, "create it with the owner's UID")]
        tests = [word for file in files for word in ("-w" if file.writable else "-r", file.path)]
        output = await read_output(self._run, *switch, "sh", "-c", _ACCESS_SCRIPT, "sh", *tests)
        access = list(zip(files, output.split(), strict=True))
        faults = await self._in_thread(lambda: [_file_fault(file, word == "yes") for file, word in access])
        return [
            own_finding(
                message("shortfall-needed", item=file.path, why=file.why, fault=fault[0], where=where),
                fault[1],
            )
            for file, fault in zip(files, faults, strict=True)
            if fault
        ]

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        async with self._slots:
            return await self._disk.run(work)


async def _standby_identity(kit: object) -> Mapping[str, str]:
    return await kit.standby_identity() if isinstance(kit, VerifiesTakeover) else {}


async def _storage_identity(kit: object) -> str:
    return await kit.storage_identity() if isinstance(kit, ProvidesStorage) else "no storage"


def _occupied_ports(listeners: Iterable[tuple[str, int]]) -> list[Finding]:
    occupied = {
        (port, str(holder)) for host, port in listeners for holder in conflicting_listeners(host, port)
    }
    return [
        own_finding(
            message("shortfall-port", port=port, holder=holder), "stop that program, or change its port"
        )
        for port, holder in sorted(occupied)
    ]


def _host_items(storage: StorageMap, items: Iterable[Same]) -> list[Same]:
    """Return the items that do not move with the service, under the names that a standby can look up."""
    found = list[Same]()
    for item in items:
        if item.kind not in {"file", "program", "listing"}:
            found.append(item)
        elif (path := storage.on_standby(Path(item.name))) is not None:
            found.append(Same(item.kind, str(path)))
    return found


def _host_directories(storage: StorageMap, directories: Iterable[NeededDirectory]) -> list[NeededDirectory]:
    """Return the directories that do not move with the service, under the names that a standby uses."""
    places = ((directory, storage.on_standby(Path(directory.path))) for directory in directories)
    return [replace(directory, path=str(path)) for directory, path in places if path is not None]


def _split_files(
    storage: StorageMap, files: Iterable[NeededFile]
) -> tuple[list[NeededFile], list[NeededFile]]:
    """Return the files that each standby must have, and those that move with the service."""
    on_host, moving = list[NeededFile](), list[NeededFile]()
    for file in dict.fromkeys(files):
        if (path := storage.on_standby(Path(file.path))) is None:
            moving.append(file)
        else:
            certificate = file.certificate and storage.on_standby(Path(file.certificate))
            on_host.append(replace(file, path=str(path), certificate=str(certificate or "")))
    return on_host, moving


def _file_fault(file: NeededFile, is_accessible: bool) -> tuple[Phrase, str] | None:
    """Return what is wrong with a needed file and the remedy, or None if the application can use it."""
    path = Path(file.path)
    if not path.exists():
        remedy = "install the package that provides it, or create it as on the other nodes"
        return message("needed-missing"), remedy
    if not is_accessible:
        fault = message("needed-unwritable" if file.writable else "needed-unreadable", item=file.user)
        return fault, "correct the owner and mode of it and its directories, or the user's groups"
    status = path.stat()
    if file.private and status.st_mode & (0o037 if status.st_uid == 0 else 0o077):
        return (
            message("needed-exposed"),
            f"chmod {'640' if status.st_uid == 0 else '600'} {shell_word(path)}",
        )
    has_certificate = file.certificate and Path(file.certificate).exists()
    if has_certificate and not user_paths.call_as(file.user, _is_key_of, path, file.certificate):
        fault = message("needed-wrong-key", item=file.certificate)
        return fault, "install a certificate together with its key"
    return None


def _is_key_of(key: Path, certificate: str) -> bool:
    """Return whether a private key matches a certificate. A key with a passphrase is assumed to match."""
    if b"ENCRYPTED" in user_paths.read_bytes(key, _MAX_KEY_BYTES):
        return True
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except ssl.SSLError:
        return False
    except PermissionError:  # The certificate has a finding of its own.
        return True
    return True
