"""The device-mapper device that presents a converted disk as an ordinary leg.

Invariants:
- The mapping follows from the disk's label and size alone, so restoring it needs no other state.
- `Array.disk` names the mapping while there is one, and otherwise the disk.
- On an ordinary disk, no method runs a program: dmsetup is needed only for converted disks.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking
from recovery_kits.contract import Run
from recovery_kits.mirror.convert import disk_writes
from recovery_kits.mirror.convert.layout import BLOCK, MOVED_BYTES, Layout, parse_label
from recovery_kits.mirror.holders import mapped_device
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.leg import DeviceReader
from recovery_kits.mirror.md.superblock import SECTOR
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.spec import MirrorSpec

DMSETUP_PACKAGE = "dmsetup (Red Hat and Amazon: device-mapper)"
_NO_UDEV = {"DM_DISABLE_UDEV": "1"}  # no udev rule may assemble or mount what it finds on the mapping
_TIMEOUT_S = 10.0


class LegMapping:
    """The mapping of one mirror on this node. Methods raise OSError and CommandFailed."""

    def __init__(self, place: MirrorSpec, array: Array, run: Run) -> None:
        self._place, self._array, self._run = place, array, run
        self._name, self._staging_name = place.mapping_name, f"kagemusha-staging-{place.tag}"
        self._blocking = Blocking(f"the disk of {place.tag}", limit_s=_TIMEOUT_S)

    @property
    def is_staged(self) -> bool:
        """Whether a conversion is under way, or an agent stopped during one."""
        return mapped_device(self._staging_name) is not None

    def matches(self, layout: Layout | None) -> bool:
        """Return whether the kernel has the mapping that `layout` needs, or none for an ordinary disk."""
        if self.is_staged:
            return False
        if layout is None:
            return mapped_device(self._name) is None
        return self._place.leg != self._place.disk

    async def apply(self, layout: Layout | None) -> None:
        """Create the mapping for `layout`, or remove it for None.

        Before a mapping changes, the caller must stop the disk's server. An array on the mapping is stopped.
        """
        if not self.matches(layout):
            await self._array.stop()
            for name in (self._staging_name, self._name):
                if mapped_device(name) is not None:
                    await self._dmsetup("remove", "--retry", name)
            if layout is not None:
                await self._blocking.do(lambda: disk_writes.write_guard(self._place.disk, layout))
                await self._run("modprobe", "dm-mod")
                await self._load("create", self._name, self._table(layout))
        self._array.disk = self._place.leg

    async def follow_growth(self) -> None:
        """Extend the mapping to the end of an enlarged disk, also while it is in use."""
        leg, disk = Path(self._place.leg), Path(self._place.disk)
        if leg == disk or device_size_bytes(leg) + MOVED_BYTES >= device_size_bytes(disk):
            return
        if (layout := parse_label(await DeviceReader(disk, self._blocking)(0, BLOCK))) is not None:
            await self._load("reload", self._name, self._table(layout))
            # One system call suspends, swaps and resumes, so a crash cannot leave the leg suspended.
            await self._dmsetup("resume", "--nolockfs", self._name)

    async def stage(self, layout: Layout) -> None:
        """Point the array at a device with the real header space, but zeros in place of the filesystem.

        mdadm can create the header there without any access to the data. `apply` removes the device.
        """
        header, end = layout.header_bytes // SECTOR, layout.filesystem_end // SECTOR
        await self._run("modprobe", "dm-zero")
        table = (f"0 {header} linear {self._disk_path} {end}", f"{header} {end} zero")
        await self._load("create", self._staging_name, table)
        self._array.disk = f"/dev/{mapped_device(self._staging_name)}"

    @property
    def _disk_path(self) -> Path:
        return Path(self._place.disk).resolve()

    def _table(self, layout: Layout) -> list[str]:
        disk = self._disk_path
        return [
            f"{start // SECTOR} {length // SECTOR} linear {disk} {disk_offset // SECTOR}"
            for start, length, disk_offset in layout.segments(device_size_bytes(disk))
        ]

    async def _load(self, command: str, name: str, table: Iterable[str]) -> None:
        file = self._place.runtime / f".{name}.table"  # dmsetup takes several lines only from a file
        await self._blocking.do(lambda: replace_file(file, "".join(f"{line}\n" for line in table).encode()))
        await self._dmsetup(command, name, str(file))

    async def _dmsetup(self, *arguments: str) -> None:
        try:
            await self._run("dmsetup", *arguments, env=_NO_UDEV)
        except FileNotFoundError as error:
            reason = (
                f"the converted disk {self._place.disk} needs dmsetup: install the package {DMSETUP_PACKAGE}"
            )
            raise FileNotFoundError(reason) from error
