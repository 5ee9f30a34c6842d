"""What would keep a filesystem from being mounted here, or mount it behind the agent's back."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from posixpath import normpath

from agent.system.blocking import Blocking
from agent.system.programs import find_program
from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.filesystem.device import Device, FilesystemParameters
from recovery_kits.filesystem.mounts import on_top, plain, read_mounts

_FSTAB = Path("/etc/fstab")
LIMIT_S = 2.0  # for the disk of what is mounted a second time
_LIST = "lsblk --fs lists what there is"


async def findings(parameters: FilesystemParameters, run: Run, fstab: Path = _FSTAB) -> list[Finding]:
    """Look at the programs, the device, the mount point and fstab(5); raises OSError."""
    missing = [name for name in ("mount", "umount", "findfs", "dd", "sh") if find_program(name) is None]
    if missing:
        return [Finding(f"there is no {', '.join(missing)}", "install util-linux, mount and coreutils")]
    on_files = [*await _path_findings(parameters), *_mount_point_findings(parameters.mount_point)]
    return [
        *(replace(each, of="disks") for each in await _device_findings(parameters, run)),
        *(replace(each, of="files") for each in on_files),
        *await asyncio.to_thread(_fstab_findings, parameters, fstab),
    ]


async def _device_findings(parameters: FilesystemParameters, run: Run) -> list[Finding]:
    if not parameters.is_block_device:
        return []
    device = await Device.find(parameters, run)
    if not device.found:
        return [Finding(f"no device has {parameters.device}", f"correct `device`; {_LIST}")]
    if not _is_block_device(device.path):
        remedy = f"correct `device`; {_LIST}; to mount a directory, write bind among `options`"
        return [Finding(f"{device.path} is not a block device here", remedy)]
    if parameters.type == "auto":
        return []
    try:
        type_ = (await run("blkid", "-o", "value", "-s", "TYPE", "--", device.path)).strip()
    except CommandFailed:
        return [
            Finding(f"there is no filesystem on {device.path}", f"mkfs -t {parameters.type} {device.path}")
        ]
    if type_ != parameters.type:
        return [Finding(f"{device.path} holds {type_}, not {parameters.type}", f'write type = "{type_}"')]
    return []


async def _path_findings(parameters: FilesystemParameters) -> list[Finding]:
    """The folder that is mounted a second time, or the image; raises TimeoutError where its disk hangs."""
    if not (parameters.is_bind or parameters.is_image):
        return []
    path = Path(parameters.device)
    there, what = (path.is_dir, "directory") if parameters.is_bind else (path.is_file, "file")
    if await Blocking(f"the disk of {path}", limit_s=LIMIT_S).do(there):
        return []
    elsewhere = "if it is on a filesystem of the hierarchy, check on the node that has it mounted"
    return [Finding(f"{path} is not a {what} here", f"make it, or correct `device`; {elsewhere}")]


def _is_block_device(path: str) -> bool:
    return Path(path).is_block_device()  # below /dev, which never hangs


def _mount_point_findings(point: Path) -> list[Finding]:
    """Nothing is looked at while something is mounted there: that disk may hang."""
    top = on_top(read_mounts(), str(point))
    if top is not None and top.type == "autofs":
        problem = f"{point} is mounted automatically on access by {top.source} (autofs)"
        return [Finding(problem, "turn that off: see `systemctl list-units --type=automount` or /etc/auto.*")]
    if top is not None:
        return []
    if not point.is_dir():
        return [Finding(f"{point} is not a directory", f"mkdir -p {point}, or correct `mount_point`")]
    if point.resolve() != point:
        return [Finding(f"{point} leads to {point.resolve()}", f'write mount_point = "{point.resolve()}"')]
    if any(point.iterdir()):
        return [Finding(f"{point} holds files, which the mount will hide", "move them away")]
    return []


def _fstab_findings(parameters: FilesystemParameters, fstab: Path) -> list[Finding]:
    try:
        lines = fstab.read_text(errors="surrogateescape").splitlines()
    except FileNotFoundError:
        return []
    found = []
    for line in lines:
        fields = line.split()
        if len(fields) < 4 or fields[0].startswith("#"):
            continue
        ours = parameters.device == fields[0] or str(parameters.mount_point) == normpath(plain(fields[1]))
        options = fields[3].split(",")
        if ours and "x-systemd.automount" in options:  # whatever else stands there
            problem = f"{fstab} makes systemd mount {fields[1]} on access"
            found.append(Finding(problem, "delete x-systemd.automount from the line"))
        elif ours and "noauto" not in options:
            found.append(
                Finding(f"{fstab} mounts {fields[1]} at boot", "delete the line, or add noauto to it")
            )
    return found
