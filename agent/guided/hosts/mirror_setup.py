"""Inspects the disk of a new mirror, and configures mdadm for it. The functions block."""

import asyncio
import os
import re
import uuid
from contextlib import suppress
from pathlib import Path

from agent.api.requests.hosts import DiskState, HostError
from agent.guided.hosts import system
from agent.system.files.atomic_file import replace_file
from agent.system.manual import page
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.linux.disks import EBS_MODEL, choose_name, disk_models, is_instance_store
from recovery_kits.mirror.boot_assembly import (
    PLACEHOLDER,
    has_own_arrays,
    is_discarded_by_initramfs,
    may_need_auto_assembly,
)
from recovery_kits.mirror.disk import DiskContent, inspect_disk
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.validation import assembly_findings

_MDADM_CONFIGS = (Path("/etc/mdadm/mdadm.conf"), Path("/etc/mdadm.conf"))
_MDADM_DEFAULTS = Path("/etc/default/mdadm")
_INITRAMFS_PENDING = "# kage protect has yet to run update-initramfs.\n"
BLANK_DISK_HINT = (
    f"choose a blank disk; {page('docs/how-to/convert-to-mirror.md')} shows how to keep a disk's files"
)


def mount_point(name: str) -> Path:
    """Return the directory on which the filesystem of the hierarchy `name` is mounted."""
    return Path("/mnt", name)


def stable_name(disk: str, links: Path = Path("/dev/disk/by-id")) -> str:
    """Return a name of a disk that survives a reboot, or `disk` if it is one or if the disk has none."""
    return choose_name(disk, links)


def describe_disk(disk: str) -> DiskState:
    """Describe the disk of a new mirror. Raise HostError if it is missing or holds data."""
    if not Path(disk).is_block_device():
        raise HostError(
            f"{disk} is not a block device", "name each node's disk: --mirror NODE=DISK,NODE=DISK"
        )

    async def read(offset: int, length: int) -> bytes:
        return os.pread(file.fileno(), length, offset)

    with Path(disk).open("rb") as file:
        found = asyncio.run(inspect_disk(disk, uuid.uuid4(), read, system.run_async))
    if found.content not in {DiskContent.BLANK, DiskContent.UNRECOGNISED}:
        raise HostError(found.problem, BLANK_DISK_HINT)
    return DiskState(
        path=stable_name(disk),
        size_bytes=device_size_bytes(Path(disk)),
        is_blank=found.content is DiskContent.BLANK,
        is_instance_store=is_instance_store(disk),
    )


def list_free_disks(sys: Path = Path("/sys")) -> list[DiskState]:
    """Return the EBS volumes that a new mirror could use."""
    disks = []
    for folder in sorted(sys.glob("block/nvme*")):
        if disk_models(folder.name, sys) == {EBS_MODEL} and not any(folder.glob("holders/*")):
            with suppress(HostError, OSError):  # The volume holds data, or is being detached.
                disks.append(describe_disk(f"/dev/{folder.name}"))
    return disks


def needs_mdadm_change() -> bool:
    """Return whether `configure_mdadm` must run. Raise HostError if it cannot, or would be unsafe."""
    if find_program("mdadm") is None:
        raise HostError(
            "mdadm is not installed, and a mirror needs it", f"{install_hint('mdadm')} on every node"
        )
    configs = [path for path in _MDADM_CONFIGS if path.exists()]
    is_pending = any(_INITRAMFS_PENDING in _read(path) for path in configs)
    findings = assembly_findings()
    if findings and any(map(may_need_auto_assembly, _MDADM_CONFIGS)):
        raise HostError(
            f"{findings[0].problem}, and this host's own arrays may depend on automatic assembly",
            findings[0].remedy,
        )
    return bool(findings) or is_pending or any(_needs_placeholder(_read(path)) for path in configs)


def _needs_placeholder(configuration: str) -> bool:
    """Return whether an mdadm.conf needs an ARRAY line, and no array depends on the lack of one."""
    return is_discarded_by_initramfs(configuration) and not has_own_arrays()


def configure_mdadm() -> list[Path]:
    """Keep mdadm from assembling the mirror at boot and from reading it monthly. Return the edited files."""
    default = _MDADM_CONFIGS[0] if _MDADM_CONFIGS[0].parent.is_dir() else _MDADM_CONFIGS[1]
    paths = [path for path in _MDADM_CONFIGS if path.exists()] or [default]
    for path in paths:
        text = _read(path) if path.exists() else ""
        added = ""
        if assembly_findings((path,)):
            added += "# Only Kagemusha may assemble its mirrors.\nAUTO -all\n"
        if _needs_placeholder(text):
            added += f"# The initramfs uses this file only if it has an ARRAY line.\n{PLACEHOLDER}\n"
        if added:
            _write(path, f"{text}\n{added}{_INITRAMFS_PENDING}")
    if _MDADM_DEFAULTS.exists():
        _write(_MDADM_DEFAULTS, re.sub(r"(?m)^AUTOCHECK=.*", "AUTOCHECK=false", _read(_MDADM_DEFAULTS)))
    for timer in ("mdcheck_start.timer", "mdcheck_continue.timer", "raid-check.timer"):
        if system.starts_at_boot(timer):
            system.systemctl("disable", "--now", timer)
    if find_program("update-initramfs"):
        system.run("update-initramfs", "-u")
    for path in paths:
        _write(path, _read(path).replace(_INITRAMFS_PENDING, ""))
    return [path for path in (*paths, _MDADM_DEFAULTS) if path.exists()]


def _read(path: Path) -> str:
    """Return the text of a file whose comments may have any encoding."""
    return path.read_text("latin-1")


def _write(path: Path, text: str) -> None:
    replace_file(path, text.encode("latin-1"), mode=0o644)
