"""Checks for problems that would prevent mounting a filesystem, or mount it outside the agent's control."""

import asyncio
from dataclasses import replace
from pathlib import Path
from posixpath import normpath

from agent.system.blocking import BlockingRunner
from agent.system.package_hints import install_hint
from agent.system.processes.procfs import unescape
from agent.system.processes.programs import find_program
from agent.system.text import shell_word
from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.filesystem.device import Device, FilesystemParameters
from recovery_kits.filesystem.mounts import read_mounts, top_mount
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.guard import requires_mount

_FSTAB = Path("/etc/fstab")
DISK_TIMEOUT_S = 2.0  # The timeout for checking that a bind mount's source directory or an image file exists.
_LSBLK_HINT = "`lsblk --fs` lists the available devices"


async def findings(parameters: FilesystemParameters, run: Run, fstab: Path = _FSTAB) -> list[Finding]:
    """Check the required programs, the device, the mount point and fstab(5).

    Raises OSError if a check cannot be run.
    """
    missing = [
        name
        for name in ("mount", "umount", "findfs", "dd", "sh")
        if await asyncio.to_thread(find_program, name) is None
    ]
    if missing:
        problem = f"required programs are not installed: {', '.join(missing)}"
        return [Finding(problem, install_hint(*missing))]
    file_findings = [*await _path_findings(parameters), *_mount_point_findings(parameters.mount_point)]
    return [
        *(replace(finding, of="disks") for finding in await _device_findings(parameters, run)),
        *(replace(finding, of="files") for finding in file_findings),
        *await asyncio.to_thread(_fstab_findings, parameters, fstab),
    ]


async def _device_findings(parameters: FilesystemParameters, run: Run) -> list[Finding]:
    if not parameters.is_block_device:
        return []
    device = await Device.find(parameters, run)
    if not device.found:
        return [Finding(f"no block device matches {parameters.device}", f"correct `device`; {_LSBLK_HINT}")]
    if not _is_block_device(device.path):
        remedy = f"correct `device`; {_LSBLK_HINT}; to mount a directory, add bind to `options`"
        return [Finding(f"{device.path} is not a block device on this node", remedy)]
    if parameters.type == "auto":
        return []
    # The finding is uncertain, because mounting works without blkid.
    if await asyncio.to_thread(find_program, "blkid") is None:
        problem = "required programs are not installed: blkid"
        return [Finding(problem, install_hint("blkid"), certain=False)]
    try:
        type_ = (await read_output(run, "blkid", "-o", "value", "-s", "TYPE", "--", device.path)).strip()
    except CommandFailed:
        return [
            Finding(
                f"there is no filesystem on {device.path}",
                f"mkfs -t {shell_word(parameters.type)} {shell_word(device.path)}",
            )
        ]
    if type_ != parameters.type:
        problem = f"the filesystem on {device.path} has the type {type_}, not {parameters.type}"
        return [Finding(problem, f'set type = "{type_}"')]
    return []


async def _path_findings(parameters: FilesystemParameters) -> list[Finding]:
    """Check that the source directory of a bind mount, or the image file, exists.

    Raises TimeoutError if the disk that contains the path does not respond.
    """
    if not (parameters.is_bind or parameters.is_image):
        return []
    path = Path(parameters.device)
    exists, kind = (path.is_dir, "directory") if parameters.is_bind else (path.is_file, "file")
    if await BlockingRunner(f"the disk of {path}", timeout_s=DISK_TIMEOUT_S).run(exists):
        return []
    hint = (
        "if the path is on a filesystem of the hierarchy, run the check "
        "on the node that has that filesystem mounted"
    )
    problem = f"{path} is not a {kind} on this node"
    return [Finding(problem, f"create the {kind}, or correct `device`; {hint}", code="missing-source")]


def _is_block_device(path: str) -> bool:
    return Path(path).is_block_device()  # The path is under /dev, so this call cannot block.


def _mount_point_findings(point: Path) -> list[Finding]:
    """Check that the mount point is an empty directory, with no symbolic link in its path and no automount.

    The directory is not inspected while a filesystem is mounted on it, because that disk could hang.
    """
    top = top_mount(read_mounts(), str(point))
    if top is not None and top.type == "autofs":
        problem = f"{point} is mounted automatically on access by {top.source} (autofs)"
        remedy = "disable the automount; see `systemctl list-units --type=automount` or /etc/auto.*"
        return [Finding(problem, remedy)]
    if top is not None:
        return []
    if not point.is_dir():
        remedy = f"mkdir -p {shell_word(point)}, or correct `mount_point`"
        return [Finding(f"{point} is not a directory", remedy, code="missing-mount-point")]
    if point.resolve() != point:
        problem = f"{point} contains a symbolic link and resolves to {point.resolve()}"
        return [Finding(problem, f'set mount_point = "{point.resolve()}"')]
    # Package scripts create files beneath the mount point of a guarded unit, which never serves them.
    if any(point.iterdir()) and not requires_mount(point):
        problem = f"{point} contains files, which the mount will hide"
        return [Finding(problem, "move the files elsewhere", code="hidden-files")]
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
        matches = parameters.device == fields[0] or str(parameters.mount_point) == normpath(
            unescape(fields[1])
        )
        options = fields[3].split(",")
        if matches and "x-systemd.automount" in options:  # This option takes effect even with noauto.
            problem = f"{fstab} makes systemd mount {fields[1]} on access"
            found.append(Finding(problem, "delete x-systemd.automount from the line"))
        elif matches and "noauto" not in options:
            found.append(
                Finding(
                    f"{fstab} mounts {fields[1]} at boot",
                    "delete the filesystem's line from fstab, or add noauto to that line",
                )
            )
    return found
