"""Host checks for a mirror: find conditions that would keep it from working or let other tools corrupt it."""

import asyncio
import errno
import re
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from pathlib import Path

from agent.system.addresses import require_local
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.linux.disks import INSTANCE_STORE_RISK, is_instance_store
from recovery_kits.linux.kernel import lacks_option
from recovery_kits.mirror import boot_assembly
from recovery_kits.mirror.chunk_check import chunk_findings
from recovery_kits.mirror.convert.filesystems import Filesystem
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.fine import wrappers
from recovery_kits.mirror.holders import users
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.md.sysfs import WRAPPER_PREFIX, device_size_bytes
from recovery_kits.mirror.mdadm_conf import forbids_assembly
from recovery_kits.mirror.server.processes import listening_addresses
from recovery_kits.mirror.spec import MirrorSpec

_PROGRAMS = ("mdadm", "wipefs", "dd")
_MODULES = {"md-mod": "CONFIG_BLK_DEV_MD", "raid1": "CONFIG_MD_RAID1", "nbd": "CONFIG_BLK_DEV_NBD"}
_CONFIGURATIONS = (Path("/etc/mdadm/mdadm.conf"), Path("/etc/mdadm.conf"))
# Matches the AUTO line of mdadm.conf, including its indented continuation lines.
_AUTO = re.compile(r"^auto\b(.*(?:\n[ \t]+.*)*)", re.MULTILINE | re.IGNORECASE)
_METADATA_WORDS = frozenset(
    {"all", "1.x"}
)  # the words of an AUTO line that match a mirror's metadata version
_MAX_NAME_LENGTH = 32  # see mdadm(8)


async def findings(
    spec: MirrorSpec,
    tools: Tools,
    classify_disk: Callable[[], Awaitable[FoundDisk]],
    configurations: tuple[Path, ...] = _CONFIGURATIONS,
    *,
    chunk_kib: int | None = None,
) -> list[Finding]:
    """Run all host checks for a mirror and return the problems found. Changes nothing. Raises OSError."""
    return [
        *await asyncio.to_thread(_program_findings),
        *await _module_findings(tools),
        *await _disk_findings(spec, classify_disk, chunk_kib, mirror_exists=bool(tools.replicas.in_sync())),
        *await asyncio.to_thread(_instance_store_findings, spec.disk),
        *await asyncio.to_thread(_network_findings, spec, quorum_was_forced=tools.site.quorum_was_forced),
        *_name_findings(spec.name),
        *await asyncio.to_thread(_boot_findings, spec, tools, configurations),
    ]


def _program_findings() -> list[Finding]:
    return [
        Finding(f"{program} is not installed", install_hint(program))
        for program in _PROGRAMS
        if find_program(program) is None
    ]


async def _module_findings(tools: Tools) -> list[Finding]:
    found = []
    if await asyncio.to_thread(lacks_option, "CONFIG_MD_BITMAP"):
        problem = "the kernel was built without CONFIG_MD_BITMAP, so md has no write-intent bitmap"
        found.append(Finding(problem, "boot a kernel that has this option"))
    for module, option in (_MODULES | wrappers.MODULES).items():
        if (Path("/sys/module") / module.replace("-", "_")).exists():
            continue
        try:
            await tools.run("modprobe", "--dry-run", "--quiet", module)
        except CommandFailed, OSError:
            is_optional = module in wrappers.MODULES
            effect = ", so scattered writes to a mirror with a fine bitmap are slower" if is_optional else ""
            found.append(
                Finding(
                    f"the kernel module {module} is not available{effect}",
                    f"install the running kernel's modules, or boot a kernel that has {option}",
                    note=is_optional,
                )
            )
    return found


async def _disk_findings(
    spec: MirrorSpec,
    classify_disk: Callable[[], Awaitable[FoundDisk]],
    chunk_kib: int | None,
    *,
    mirror_exists: bool,
) -> list[Finding]:
    path = spec.disk
    if not _is_block_device(path):
        return [Finding(f"{path} is not a block device on this node", "run lsblk to list the block devices")]
    # Ignore md holders and wrappers, because they may belong to this mirror's own array.
    uses = [use for use in users(spec.disk_name) if not use.startswith("md") and WRAPPER_PREFIX not in use]
    if uses:
        remedy = "configure a disk that nothing else uses"
        if any(use.startswith("mounted") for use in uses):
            remedy += f", or unmount this one; {spec.convert_advice}"
        return [Finding(f"{path} is in use: {', '.join(uses)}", remedy)]
    disk = await classify_disk()
    if disk.content is DiskContent.UNREADABLE:
        return [Finding(disk.problem, "check the disk")]
    if disk.filesystem is not None:
        return [
            _filesystem_finding(spec, disk.problem, disk.filesystem),
            *await chunk_findings(path, chunk_kib),
        ]
    if disk.layout is not None and await asyncio.to_thread(find_program, "dmsetup") is None:
        return [Finding(f"the converted disk {path} needs dmsetup", install_hint("dmsetup"))]
    if disk.content is DiskContent.FOREIGN:
        remedy = (
            f"configure another disk, or if the data is not needed, run kage mirror wipe {spec.tag} "
            f"{spec.node}"
        )
        return [Finding(disk.problem, remedy)]
    findings = await chunk_findings(path, chunk_kib, disk, mirror_exists=mirror_exists)
    if disk.content is DiskContent.UNRECOGNISED:
        # This is only a note, because it must not block a configuration change: `wipe` works only after the
        # mirror is in the node's configuration.
        remedy = (
            f"kage mirror create offers to erase the disk; on an added or replaced node, {spec.wipe_advice}"
        )
        return [Finding(disk.problem, remedy, note=True), *findings]
    return findings


def _instance_store_findings(path: str) -> list[Finding]:
    remedy = "use an EBS volume, unless the data may be lost when all nodes stop"
    return [Finding(f"{path} {INSTANCE_STORE_RISK}", remedy, note=True)] if is_instance_store(path) else []


def _filesystem_finding(spec: MirrorSpec, problem: str, filesystem: Filesystem) -> Finding:
    """Return the finding for a disk that holds a convertible filesystem.

    If the disk is large enough for `kage mirror convert`, the finding is only a note, so that it does not
    block adding the mirror to the configuration.
    """
    advice = filesystem.enlargement_advice(device_size_bytes(Path(spec.disk)))
    first = f" (first {advice})" if advice else ""
    return Finding(problem, f"{spec.convert_advice}{first}; {spec.wipe_advice}", note=not advice)


def _is_block_device(path: str) -> bool:
    return Path(path).is_block_device()  # The path is under /dev, so this call cannot hang.


def _network_findings(spec: MirrorSpec, *, quorum_was_forced: bool) -> list[Finding]:
    """Return a finding for each address on which the disk server cannot listen. Performs blocking I/O.

    An address on which this mirror's own disk server already listens is not a problem.
    """
    if quorum_was_forced and not spec.peers:
        problem = "the mirror has only one replica, because quorum was forced without its other nodes"
        return [Finding(problem, "add a node, and run `kage extend` for the hierarchy", note=True)]
    if not spec.own_addresses or not all(spec.peers.values()) or not spec.peers:
        return [
            Finding(
                "the hierarchy has only one node, or one of its nodes has no address",
                "configure at least two nodes, each with an address",
            )
        ]
    server_directory = spec.runtime / spec.tag
    if server_directory.exists():
        return []
    found = []
    for address in spec.own_addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                require_local(ip_address(address))
                sock.bind((address, spec.port))
            except OSError as error:
                # `kage check` uses a temporary runtime directory, so the mirror's own disk server can be
                # recognised only by its process.
                if error.errno == errno.EADDRINUSE and address in listening_addresses(spec.tag, spec.port):
                    continue
                not_local = error.errno == errno.EADDRNOTAVAIL
                remedy = (
                    "correct this node's address in the comm path"
                    if not_local
                    else "configure a different `port` on all nodes"
                )
                found.append(
                    Finding(f"cannot listen on {address} port {spec.port}: {error.strerror}", remedy)
                )
    return found


def _disables_auto_assembly(path: Path) -> bool:
    """Return whether an mdadm.conf itself disables auto-assembly of arrays with version 1.x metadata.

    The first matching word of the AUTO line decides; see mdadm.conf(5). This test accepts some lines that
    mdadm reads differently. Released versions accept them too, so `boot_notes` reports them as a note.
    """
    if forbids_assembly(path):
        return True
    found = _AUTO.search(path.read_text(errors="replace"))
    for word in found[1].lower().split() if found else ():
        if word == "homehost" or word[1:] in _METADATA_WORDS:
            return word.startswith("-")
    return False


def _name_findings(name: str) -> list[Finding]:
    if len(name) <= _MAX_NAME_LENGTH:
        return []
    problem = (
        f"the mirror's name has {len(name)} characters, but mdadm allows at most {_MAX_NAME_LENGTH}: {name}"
    )
    return [Finding(problem, "set the `name` parameter to a shorter name")]


def assembly_findings(configurations: tuple[Path, ...] = _CONFIGURATIONS) -> list[Finding]:
    """Return a finding for each mdadm.conf that allows auto-assembly of the mirror. Performs blocking I/O.

    All existing files are checked, because mdadm reads the first one that exists and distributions differ in
    the search order.
    """
    existing = [file for file in configurations if file.exists()]
    wrong = [file for file in existing if not _disables_auto_assembly(file)]
    problem = "mdadm may assemble the mirror automatically when the host boots"
    return [
        Finding(problem, _assembly_remedy(path), code="auto-assembly")
        for path in (wrong if existing else configurations[:1])
    ]


def _assembly_remedy(path: Path) -> str:
    text = path.read_text(errors="replace") if path.exists() else ""
    command = "update-initramfs -u if it exists"
    if boot_assembly.is_discarded_by_initramfs(text) and not boot_assembly.has_own_arrays():
        command = boot_assembly.placeholder_command(path)
    if not boot_assembly.may_need_auto_assembly(path):
        return f"add the line AUTO -all to {path}, and run {command}"
    # mdadm ignores every AUTO line but the first.
    return (
        "make sure that each of this host's own arrays has an ARRAY line, then add the line AUTO -all to "
        f"{path} in place of any other AUTO line, and run {command}"
    )


def _boot_findings(spec: MirrorSpec, tools: Tools, configurations: tuple[Path, ...]) -> list[Finding]:
    mirrors = [array_uuid(tools.site.cluster, tag) for tag in tools.site.mirrors] or [spec.uuid]
    return assembly_findings(configurations) or boot_assembly.boot_notes(configurations, spec.uuid, mirrors)
