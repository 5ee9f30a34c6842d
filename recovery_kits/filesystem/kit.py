"""A filesystem, mounted on the active node only.

Invariants:
- the agent's own process never touches a file on the filesystem: a disk that doesn't answer would stop
  it. What touches it are commands, which end, or are left behind, with their action;
- `remove` returns only when the mount is gone and, for a block device, nobody else has it mounted, in
  whatever mount namespace: the device itself says so;
- the kit unmounts what it mounted; what somebody else mounted is reported.
"""

from __future__ import annotations

import errno
import os
import signal
from dataclasses import dataclass

from agent.core.model import Thing
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Kit,
    KitError,
    Same,
    Tools,
    device_itself,
    device_on_node,
)
from recovery_kits.filesystem.device import Device, FilesystemParameters
from recovery_kits.filesystem.mounts import Mount, deepest_first, is_below, on_top, read_mounts
from recovery_kits.filesystem.unmount import Busy, detach, still_claimed, unmount
from recovery_kits.filesystem.validation import findings
from recovery_kits.linux.disks import Remembered, is_unsteady, note

_PROBE = ".kagemusha-check"
# Unlinking first and creating exclusively: an application that owns the directory can't make root follow
# a symbolic link. The file goes each time, so that a full disk has to find new room. The second block is
# written as nobody: ext4 keeps room for root alone, which an application can't use.
_WRITE = (
    'rm -f -- "$1" || exit; set -C; exec 3>"$1" || exit; '
    'write="dd if=/dev/zero bs=4096 count=1 conv=fsync status=none"; $write >&3; code=$?; '
    "why=$(setpriv --reuid=65534 --regid=65534 --clear-groups $write 2>&1 >&3); "
    'rm -f -- "$1" || exit; [ $code = 0 ] || exit $code; '
    'case $why in *"$FULL"*) echo "$why"; exit 1 ;; esac'
)
_OWNERS = 'find "$1" -maxdepth 1 -printf "u %u\\ng %g\\n" | head -n 2000 | sort -u'
_NO_ROOM = ("No space left on device", "Disk quota exceeded")
# Said where this machine lacks memory, processes or descriptors for the check: it tells nothing of the disk.
_LACKING = (
    "Cannot fork",
    *(os.strerror(each) for each in (errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE)),
)
_TERM_THEN_KILL = (signal.SIGTERM, signal.SIGKILL)


@dataclass(frozen=True)
class MountState:
    """Where the device is mounted, and what is at the mount point."""

    found: bool  # False: no device has the tag now, so whatever is at the mount point counts as ours
    ours: Mount | None  # the device at the mount point, seen or covered
    top: Mount | None  # what is seen at the mount point
    inside: list[Mount]  # ours, what covers it, and what is mounted below; in the order to unmount in
    elsewhere: list[Mount]  # a block device's other mounts

    @property
    def in_place(self) -> bool:
        """The device is what is seen at the mount point."""
        return self.ours is not None and self.top is self.ours


class FilesystemKit(Kit[FilesystemParameters]):
    """A mount, e.g. /dev/nvme1n1p1 on /mnt/DIR1."""

    kind = "filesystem"
    brings, looks_at = ("files",), ()  # each finding says what it is of
    summary = "a filesystem that is mounted on the active node only"
    Parameters = FilesystemParameters
    is_application = False

    def __init__(self, parameters: FilesystemParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._disk = Remembered(tools.site.state_dir / "disks" / tools.tag, tools.log)

    @classmethod
    def notes(cls, parameters: FilesystemParameters) -> tuple[str, ...]:
        """A device's name may be another's one day."""
        return (note(parameters.device),) if is_unsteady(parameters.device) else ()

    @classmethod
    def touches(cls, parameters: FilesystemParameters) -> tuple[Thing, ...]:
        """The mount point, and a block device: that is mounted once."""
        mount_point = Thing(f"mount point {parameters.mount_point}", local=True)
        return (
            (mount_point, device_on_node(parameters.device)) if parameters.is_block_device else (mount_point,)
        )

    async def touches_here(self) -> tuple[Thing, ...]:
        """The device itself, whichever link or tag leads to it."""
        if not self.parameters.is_block_device:
            return ()
        try:
            device = await Device.find(self.parameters, self.tools.run)
        except OSError as error:
            raise self.error("validate", str(error)) from error
        return (device_itself(device.path),) if device.found else ()

    async def restore(self) -> None:
        """Mount it; mounted right already is success."""
        standing = await self._standing("restore")
        if not standing.found:
            raise self.error("restore", f"no device has {self.parameters.device}")
        if standing.top is not None and (trouble := self._trouble(standing)):
            raise self.error("restore", trouble)
        if standing.in_place:
            return
        if standing.elsewhere:
            raise self.error("restore", self._elsewhere_text(standing))
        if why := await self._disk.why_not(self.parameters.device):
            raise self.error("restore", why)
        await self._fsck()
        await self._mount("restore", self.parameters.options)
        if trouble := self._trouble(await self._standing("restore")):
            raise self.error("restore", f"mount reported success, but {trouble}")
        await self._disk.keep(self.parameters.device)

    async def remove(self) -> None:
        """Unmount it, ending the processes that keep it busy: SIGTERM, then SIGKILL."""
        standing = await self._standing("remove")
        await self._thaw(standing)
        for mount in standing.inside:
            await self._unmount("remove", mount.mount_point, _TERM_THEN_KILL)
        if standing.elsewhere:
            raise self.error("remove", self._elsewhere_text(standing))
        await self._require_free("remove")

    async def force_remove(self) -> None:
        """Unmount it wherever it is, SIGKILL first; the last means is a lazy unmount that proves itself."""
        standing = await self._standing("force-remove")
        await self._thaw(standing)
        for mount in deepest_first(standing.elsewhere) + standing.inside:
            try:
                await self._unmount("force-remove", mount.mount_point, (signal.SIGKILL,))
            except KitError:
                if not self.parameters.is_block_device:  # nothing could tell whether it is still in use
                    raise
                await self._detach(mount.mount_point)
        await self._require_free("force-remove")

    async def quick_check(self) -> Check:
        """It is mounted, and a small file can be written, synced and deleted."""
        try:
            standing = await self._look()
        except (OSError, ValueError) as problem:
            return Check.unknown(f"it is unknown what is mounted: {problem}")
        if trouble := self._trouble(standing):
            return Check.failed(trouble)
        return await self._probe()

    async def recover(self) -> None:
        """Mount it again if it has gone, or make it writable again. Unmounting would take its users along."""
        standing = await self._standing("recover")
        await self._thaw(standing)
        if standing.in_place and standing.top is not None and standing.top.read_only:
            await self._mount("recover", "remount,rw")
        elif not standing.in_place:
            await self.restore()
        check = await self.quick_check()
        if check != Check.ok():
            raise self.error("recover", check.why)

    async def validate(self) -> list[Finding]:
        """The device, the mount point, /etc/fstab."""
        return await findings(self.parameters, self.tools.run)

    async def relies_on(self) -> list[Same]:
        """Who owns what lies at its top: a disk knows them by number."""
        told = await self.tools.run("sh", "-c", _OWNERS, "sh", str(self.parameters.mount_point))
        found = (line.partition(" ")[::2] for line in told.splitlines())
        return [Same("user" if kind == "u" else "group", name) for kind, name in found if not name.isdigit()]

    def _trouble(self, standing: MountState) -> str:
        """Why it isn't mounted as it should be, or ""."""
        point, top = self.parameters.mount_point, standing.top
        if top is None:
            return f"nothing is mounted on {point}"
        if not standing.in_place:
            return f"{top.source} ({top.type}) is mounted on {point}, not {self.parameters.device}"
        if top.read_only and "ro" not in self.parameters.flags:
            return f"{point} has become read-only"
        return ""

    async def _probe(self) -> Check:
        point = self.parameters.mount_point
        try:
            if "ro" in self.parameters.flags:
                await self.tools.run("stat", "--file-system", "--", str(point))
            else:
                probe = str(point / _PROBE)
                await self.tools.run("sh", "-c", _WRITE, "sh", probe, env={"FULL": _NO_ROOM[0]})
        except CommandFailed as problem:
            if any(text in problem.output for text in _NO_ROOM) and self.parameters.full == "warn":
                return Check.unknown(f"{point} is full")
            if any(text in problem.output for text in _LACKING):
                return Check.unknown(f"{point} can't be tested: {problem.output.strip()}")
            return Check.failed(f"{point} can't be written to: {problem.output.strip() or problem.code}")
        except OSError as problem:
            return Check.unknown(f"{point} can't be tested: {problem}")
        return Check.ok()

    async def _fsck(self) -> None:
        if not self.parameters.fsck:
            return
        try:
            await self.tools.run("fsck", "-p", self.parameters.device, log=self.tools.log)
        except CommandFailed as problem:
            if problem.code != 1:  # 1: errors were corrected; fsck(8)
                raise self.error("restore", str(problem)) from problem
        except OSError as problem:
            raise self.error("restore", str(problem)) from problem

    async def _mount(self, action: str, options: str) -> None:
        ours = self.parameters
        what = ["-t", ours.type, "-o", options, "--", ours.device, str(ours.mount_point)]
        if options.startswith("remount"):
            what = ["-o", options, "--", str(ours.mount_point)]
        try:
            await self.tools.run("mount", *what, log=self.tools.log)
        except (CommandFailed, OSError) as problem:
            raise self.error(action, str(problem)) from problem

    async def _thaw(self, standing: MountState) -> None:
        """A frozen filesystem keeps its device though it is unmounted, and its writers can't be killed."""
        if not self.parameters.is_block_device or not standing.in_place:
            return
        try:
            await self.tools.run("fsfreeze", "--unfreeze", str(self.parameters.mount_point))
        except (CommandFailed, OSError):
            return  # it wasn't frozen
        self.tools.log(f"{self.parameters.mount_point} was frozen (fsfreeze), and was unfrozen")

    async def _unmount(self, action: str, mount_point: str, signals: tuple[signal.Signals, ...]) -> None:
        grace_s = self.parameters.holders_grace_ms / 1000
        try:
            await unmount(mount_point, self.tools, signals=signals, grace_s=grace_s)
        except (Busy, OSError, ValueError) as problem:
            raise self.error(action, str(problem)) from problem

    async def _detach(self, mount_point: str) -> None:
        try:
            await detach(mount_point, self.tools)
        except Busy as problem:
            raise self.error("force-remove", str(problem)) from problem

    async def _require_free(self, action: str) -> None:
        if not self.parameters.is_block_device:
            return
        try:
            device = await Device.find(self.parameters, self.tools.run)
        except OSError as problem:
            raise self.error(action, str(problem)) from problem
        if not device.found:
            return
        grace_s = self.parameters.holders_grace_ms / 1000
        if why := await still_claimed(device.path, self.tools, grace_s=grace_s):
            raise self.error(action, f"{device.path} is unmounted here, but still in use: {why}")

    def _elsewhere_text(self, standing: MountState) -> str:
        points = ", ".join(mount.mount_point for mount in standing.elsewhere)
        return f"{self.parameters.device} is also mounted on {points}, by something other than this resource"

    async def _standing(self, action: str) -> MountState:
        try:
            return await self._look()
        except (OSError, ValueError) as problem:
            raise self.error(action, f"it is unknown what is mounted: {problem}") from problem

    async def _look(self) -> MountState:
        """Raises OSError when a program is missing, ValueError when the kernel's list can't be read."""
        device = await Device.find(self.parameters, self.tools.run)
        mounts, point = read_mounts(), str(self.parameters.mount_point)
        same = device.among(mounts)
        there = [mount for mount in mounts if mount.mount_point == point]
        ours = [mount for mount in there if mount in same] if device.found else there
        since = mounts[mounts.index(ours[0]) :] if ours else []
        return MountState(
            found=device.found,
            ours=ours[-1] if ours else None,
            top=on_top(mounts, point),
            inside=deepest_first(mount for mount in since if is_below(mount.mount_point, point)),
            elsewhere=[mount for mount in same if not is_below(mount.mount_point, point)]
            if self.parameters.is_block_device
            else [],
        )
