"""Management of the device-mapper device (the mapping) that presents a converted disk as an ordinary md leg.

Invariants:
- The mapping is derived only from the disk's label and size, so recreating it needs no other state.
- `Array.disk` is the mapping's path while the mapping exists, and otherwise the disk's path.
- For a disk that was not converted, no method runs a program, so only converted disks need dmsetup.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file
from agent.system.package_hints import install_hint
from recovery_kits.contract import Run
from recovery_kits.mirror.convert import disk_writes
from recovery_kits.mirror.convert.layout import BLOCK, MOVED_BYTES, Layout, parse_label
from recovery_kits.mirror.holders import mapped_device
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.leg import DeviceReader
from recovery_kits.mirror.md.superblock import SECTOR
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.spec import MirrorSpec

# This keeps udev rules from assembling or mounting the mapping's content.
_NO_UDEV = {"DM_DISABLE_UDEV": "1"}
_TIMEOUT_S = 10.0


class LegMapping:
    """Creates, extends and removes the device-mapper device for one mirror's converted disk on this node.

    The methods raise OSError and CommandFailed.
    """

    def __init__(self, spec: MirrorSpec, array: Array, run: Run) -> None:
        self._spec, self._array, self._run = spec, array, run
        self._name, self._staging_name = spec.mapping_name, f"kagemusha-staging-{spec.tag}"
        self._blocking = BlockingRunner(f"the disk of {spec.tag}", timeout_s=_TIMEOUT_S)

    @property
    def is_staged(self) -> bool:
        """Return whether the staging device of a running or interrupted conversion exists."""
        return mapped_device(self._staging_name) is not None

    def matches(self, layout: Layout | None) -> bool:
        """Return whether the mapping exists if `layout` needs one, and is absent if `layout` is None.

        The result is always False while a conversion's staging device exists.
        """
        if self.is_staged:
            return False
        if layout is None:
            return mapped_device(self._name) is None
        return self._spec.leg != self._spec.disk

    async def apply(self, layout: Layout | None) -> None:
        """Create the device-mapper device for `layout`, or remove the device if `layout` is None.

        The caller must stop the disk server before the mapping changes. This method stops an array that runs
        on the mapping, and removes any staging device.
        """
        if not self.matches(layout):
            await self._array.stop()
            for name in (self._staging_name, self._name):
                if mapped_device(name) is not None:
                    await self._dmsetup("remove", "--retry", name)
            if layout is not None:
                await self._run("modprobe", "dm-mod")
                await self._load("create", self._name, self._table(layout))
                # The guard comes last, because closing the disk makes udev offer it to mdadm.
                await self._write_guard(layout)
        self._array.disk = self._spec.leg

    async def update_guard(self, log: Callable[[str], None]) -> None:
        """Add the signature to a disk that release 0.3.0 has mapped. This is safe while the disk is in use.

        A failure is only logged, because the replica works without a signature.
        """
        try:
            if self._spec.leg != self._spec.disk and (layout := await self._read_label()) is not None:
                await self._write_guard(layout)
        except OSError as error:
            log(
                f"cannot write a signature to {self._spec.disk}, so other programs may treat it as blank: "
                f"{error}; restart the agent to try again"
            )

    async def follow_growth(self) -> None:
        """Extend the device-mapper device to the end of an enlarged disk. This is safe while it is in use."""
        leg, disk = Path(self._spec.leg), Path(self._spec.disk)
        if leg == disk or device_size_bytes(leg) + MOVED_BYTES >= device_size_bytes(disk):
            return
        if (layout := await self._read_label()) is not None:
            await self._load("reload", self._name, self._table(layout))
            # A single system call suspends the device, swaps the table and resumes the device, so a crash
            # cannot leave the leg suspended.
            await self._dmsetup("resume", "--nolockfs", self._name)

    async def stage(self, layout: Layout) -> None:
        """Point the array at a staging device that maps the real header space, but zeros as its data.

        mdadm can then create md's header without any access to the filesystem. `apply` removes the device.
        """
        header, end = layout.header_bytes // SECTOR, layout.filesystem_end // SECTOR
        await self._run("modprobe", "dm-zero")
        table = (f"0 {header} linear {self._disk_path} {end}", f"{header} {end} zero")
        await self._load("create", self._staging_name, table)
        self._array.disk = f"/dev/{mapped_device(self._staging_name)}"

    async def _read_label(self) -> Layout | None:
        return parse_label(await DeviceReader(Path(self._spec.disk), self._blocking)(0, BLOCK))

    async def _write_guard(self, layout: Layout) -> None:
        disk, leg = self._spec.disk, self._spec.leg
        mapping = None if leg == disk else leg
        await self._blocking.run(lambda: disk_writes.write_guard(disk, layout, mapping=mapping))

    @property
    def _disk_path(self) -> Path:
        return Path(self._spec.disk).resolve()

    def _table(self, layout: Layout) -> list[str]:
        disk = self._disk_path
        return [
            f"{start // SECTOR} {length // SECTOR} linear {disk} {disk_offset // SECTOR}"
            for start, length, disk_offset in layout.segments(device_size_bytes(disk))
        ]

    async def _load(self, command: str, name: str, table: Iterable[str]) -> None:
        file = self._spec.runtime / f".{name}.table"  # dmsetup accepts a multi-line table only as a file.
        await self._blocking.run(lambda: replace_file(file, "".join(f"{line}\n" for line in table).encode()))
        await self._dmsetup(command, name, str(file))

    async def _dmsetup(self, *arguments: str) -> None:
        try:
            await self._run("dmsetup", *arguments, env=_NO_UDEV)
        except FileNotFoundError as error:
            reason = f"the converted disk {self._spec.disk} needs dmsetup: {install_hint('dmsetup')}"
            raise FileNotFoundError(reason) from error
