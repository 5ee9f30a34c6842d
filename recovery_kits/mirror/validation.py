"""What would keep a mirror from working on this node, or destroy it behind the agent's back."""

from __future__ import annotations

import asyncio
import errno
import re
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path

from agent.system.programs import find_program
from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.mirror.chunk_check import chunk_findings
from recovery_kits.mirror.convert.filesystems import Filesystem
from recovery_kits.mirror.convert.mapping import DMSETUP_PACKAGE
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.holders import users
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.server.processes import listening_addresses
from recovery_kits.mirror.spec import MirrorSpec

_PROGRAMS = {"mdadm": "mdadm", "wipefs": "util-linux", "dd": "coreutils"}
_MODULES = ("md-mod", "raid1", "nbd")
_CONFIGURATIONS = (Path("/etc/mdadm/mdadm.conf"), Path("/etc/mdadm.conf"))
# With the indented lines that follow it.
_AUTO = re.compile(r"^auto\b(.*(?:\n[ \t]+.*)*)", re.MULTILINE | re.IGNORECASE)
_OURS = frozenset({"all", "1.x"})  # what stands for our mirrors' metadata there
_NAME_MOST = 32  # characters; mdadm(8)


async def findings(
    place: MirrorSpec,
    tools: Tools,
    look: Callable[[], Awaitable[FoundDisk]],
    configurations: tuple[Path, ...] = _CONFIGURATIONS,
    *,
    chunk_kib: int | None = None,
) -> list[Finding]:
    """Look; changes nothing. Raises OSError."""
    return [
        *_program_findings(),
        *await _module_findings(tools),
        *await _disk_findings(place, look, chunk_kib, mirror_exists=bool(tools.replicas.in_sync())),
        *await asyncio.to_thread(_network_findings, place),
        *_name_findings(place.name),
        *await asyncio.to_thread(assembly_findings, configurations),
    ]


def _program_findings() -> list[Finding]:
    return [
        Finding(f"there is no {program}", f"install the package {package}")
        for program, package in _PROGRAMS.items()
        if find_program(program) is None
    ]


async def _module_findings(tools: Tools) -> list[Finding]:
    found = []
    for module in _MODULES:
        if (Path("/sys/module") / module.replace("-", "_")).exists():
            continue
        try:
            await tools.run("modprobe", "--dry-run", "--quiet", module)
        except (CommandFailed, OSError):
            found.append(Finding(f"the kernel has no module {module}", "install one that has md and nbd"))
    return found


async def _disk_findings(
    place: MirrorSpec, look: Callable[[], Awaitable[FoundDisk]], chunk_kib: int | None, *, mirror_exists: bool
) -> list[Finding]:
    path = place.disk
    if not _is_block_device(path):
        return [Finding(f"{path} is not a block device here", "list what there is: lsblk")]
    using = [use for use in users(place.disk_name) if not use.startswith("md")]  # that may be ours
    if using:
        remedy = "name a disk that nothing else uses"
        if any(use.startswith("mounted") for use in using):
            remedy += f", or unmount it; {place.convert_advice}"
        return [Finding(f"{path} is in use: {', '.join(using)}", remedy)]
    disk = await look()
    if disk.holds is DiskContent.UNREADABLE:
        return [Finding(disk.why, "check the disk")]
    if disk.filesystem is not None:
        return [_filesystem_finding(place, disk.why, disk.filesystem), *await chunk_findings(path, chunk_kib)]
    if disk.layout is not None and find_program("dmsetup") is None:
        return [Finding(f"the converted disk {path} needs dmsetup", f"install the package {DMSETUP_PACKAGE}")]
    if disk.holds is DiskContent.FOREIGN:
        remedy = f"name another, or if that is of no use: kage mirror wipe {place.tag} {place.node}"
        return [Finding(disk.why, remedy)]
    findings = await chunk_findings(path, chunk_kib, disk, mirror_exists=mirror_exists)
    if disk.holds is DiskContent.UNRECOGNISED:
        # A note does not block a configuration change: `wipe` works only once the node has the mirror.
        remedy = f"kage mirror create offers to erase it; on an added or replaced node, {place.wipe_advice}"
        return [Finding(disk.why, remedy, note=True), *findings]
    return findings


def _filesystem_finding(place: MirrorSpec, problem: str, filesystem: Filesystem) -> Finding:
    """Report a filesystem. Once its disk is enlarged this is a note, so that the mirror can be configured."""
    advice = filesystem.enlargement_advice(device_size_bytes(Path(place.disk)))
    first = f" (first {advice})" if advice else ""
    return Finding(problem, f"{place.convert_advice}{first}; {place.wipe_advice}", note=not advice)


def _is_block_device(path: str) -> bool:
    return Path(path).is_block_device()  # below /dev, which never hangs


def _network_findings(place: MirrorSpec) -> list[Finding]:
    """Report addresses on which the mirror's server cannot listen, unless it already does. Blocks."""
    if not place.own_addresses or not all(place.peers.values()) or not place.peers:
        return [Finding("a node of the hierarchy has no address, or there is only one", "name two nodes")]
    ours = place.runtime / place.tag
    if ours.exists():
        return []
    found = []
    for address in place.own_addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.bind((address, place.port))
            except OSError as error:
                # `kage check` has a temporary runtime directory, so only the process identifies the server.
                if error.errno == errno.EADDRINUSE and address in listening_addresses(place.tag, place.port):
                    continue
                elsewhere = error.errno == errno.EADDRNOTAVAIL
                remedy = "correct this node's comm path" if elsewhere else "write another port on all nodes"
                found.append(Finding(f"{address} port {place.port}: {error.strerror}", remedy))
    return found


def _leaves_ours(configuration: str) -> bool:
    """Whether mdadm assembles no array like ours; the first word that fits counts: mdadm.conf(5)."""
    found = _AUTO.search(configuration)
    for word in found[1].lower().split() if found else ():
        if word == "homehost" or word[1:] in _OURS:
            return word.startswith("-")
    return False


def _name_findings(name: str) -> list[Finding]:
    if len(name) <= _NAME_MOST:
        return []
    problem = f"the mirror's name has {len(name)} characters, and mdadm takes {_NAME_MOST}: {name}"
    return [Finding(problem, "write a shorter one as `name`")]


def assembly_findings(configurations: tuple[Path, ...] = _CONFIGURATIONS) -> list[Finding]:
    """Report configuration files that let mdadm assemble the mirror by itself. Blocks.

    mdadm reads the first file that exists, and distributions differ in their order.
    """
    there = [each for each in configurations if each.exists()]
    wrong = [each for each in there if not _leaves_ours(each.read_text(errors="replace"))]
    problem = "mdadm may assemble the mirror by itself when the machine boots"
    return [
        Finding(problem, f"write AUTO -all in {path}, and run update-initramfs -u if it exists")
        for path in (wrong if there else configurations[:1])
    ]
