"""Checks and steps of `kage mirror convert` and `kage mirror unconvert`.

A conversion turns a disk with an existing filesystem into the first replica of a mirror. It writes md's
metadata (the header) after the end of the filesystem, and commits by writing a one-sector label (see
layout.py).

Invariants:
- Until the label is written, nothing is written before the end of the filesystem. From then on, the disk is a
  complete leg. An interruption therefore leaves either the plain filesystem or a complete leg, and the
  command can be repeated.
- The new array is exactly as large as the filesystem, so the conversion is reversible until the mirror is
  grown.
- A filesystem's size is trusted only if its journal is empty, because the journal may contain a resize.
- Only a replica that has every acknowledged write is converted back.
"""

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.mirror.convert import disk_writes
from recovery_kits.mirror.convert.filesystems import Filesystem, UnsupportedFilesystemError, parse_filesystem
from recovery_kits.mirror.convert.layout import BLOCK, MIB, MOVED_BYTES, Layout
from recovery_kits.mirror.convert.mapping import LegMapping
from recovery_kits.mirror.creation import DiskOccupiedError
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.leg import DeviceReader, Leg, read_leg
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.spec import MirrorSpec
from recovery_kits.sdk.output import read_output

_TIMEOUT_S = 30.0
_COPY_FILES_ADVICE = "create a mirror on other disks and copy the files"


class ConversionError(DiskOccupiedError):
    """The disk cannot be converted into a mirror's leg, or back into a plain filesystem."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """The arguments of the `convert` subcommand: cluster-wide facts that the local checks need."""

    peer_disk_bytes: Mapping[str, int]  # the disk size of each node that reported one
    filesystem: str | None = None  # the filesystem type that the configuration mounts from the mirror
    lose_writes_of: Collection[str] = ()  # nodes whose in-sync replicas the operator has agreed to discard

    @classmethod
    def parse(cls, arguments: Mapping[str, str]) -> Request:
        """Parse the arguments of the `convert` subcommand. Raises ConversionError."""
        sizes = [entry.partition("=") for entry in arguments.get("disk_bytes", "").split(",") if entry]
        if not all(size.isdecimal() for _, _, size in sizes):
            raise ConversionError(f"disk_bytes must be a list of NODE=BYTES, not {arguments['disk_bytes']!r}")
        return cls(
            peer_disk_bytes={node: int(size) for node, _, size in sizes},
            filesystem=arguments.get("filesystem"),
            lose_writes_of=arguments.get("lose_writes_of", "").split(","),
        )


@dataclass(frozen=True)
class Plan:
    """A disk conversion that has passed all checks and is ready to run."""

    layout: Layout
    head: bytes  # the disk's first block at the time of the checks
    description: str  # the text that a dry run prints


class Conversion:
    """Converts the filesystem on the local disk into a mirror's leg, and back.

    The methods raise ConversionError, OSError and CommandFailed.
    """

    def __init__(self, spec: MirrorSpec, array: Array, mapping: LegMapping, tools: Tools) -> None:
        self._spec, self._array, self._mapping, self._tools = spec, array, mapping, tools
        self._blocking = BlockingRunner(f"the disk of {spec.tag}", timeout_s=_TIMEOUT_S)
        self._read = DeviceReader(Path(spec.disk), self._blocking)

    async def plan(self, found: FoundDisk, request: Request) -> Plan | None:
        """Check that the disk with content `found` can be converted, without changing anything.

        Return None if the disk is already converted.
        """
        disk = self._spec.disk
        self._require_first_replica(request.lose_writes_of)
        if found.is_converted:
            return None
        self._require_filesystem(found)
        head = await self._blocking.run(lambda: disk_writes.read_unused_head(disk))
        filesystem = self._parse(head)
        if request.filesystem not in {None, filesystem.type}:
            raise ConversionError(
                f"{disk} holds {filesystem.type}, but the configuration mounts {request.filesystem}: correct "
                "the type of the filesystem resource, or the `disk` parameter of the mirror"
            )
        if advice := filesystem.enlargement_advice(device_size_bytes(Path(disk))):
            raise ConversionError(
                f"{disk} has no room for the mirror's header after the end of its filesystem: {advice}"
            )
        layout = filesystem.layout
        self._require_room_on_peers(layout, request.peer_disk_bytes)
        await self._require_tools()
        await self._require_clean(filesystem)
        return Plan(layout, head, self._describe(filesystem, request))

    async def convert(self, plan: Plan, chunk_kib: int | None) -> None:
        """Execute `plan` to make the local disk the mirror's first leg. The array is left stopped."""
        disk, layout = self._spec.disk, plan.layout
        await self._blocking.run(lambda: disk_writes.clear_header(disk, layout, plan.head))
        try:
            await self._mapping.stage(layout)
            await self._array.create(
                raid_disks=1 + len(self._spec.peers),
                chunk_bytes=None if chunk_kib is None else chunk_kib * 1024,
                data_offset_bytes=layout.header_bytes,
            )
        finally:
            await self._mapping.apply(None)
        await self._verify_header(layout)
        await self._blocking.run(lambda: disk_writes.commit(disk, layout, plan.head))
        await self._mapping.apply(layout)

    async def plan_reversal(self, found: FoundDisk) -> Layout | None:
        """Check that the disk with content `found` can be converted back, without changing anything.

        Return None if the disk already holds a plain filesystem.
        """
        disk, layout, node = self._spec.disk, found.layout, self._spec.node
        if found.filesystem is not None:
            return None
        if layout is None or found.leg is None:
            raise ConversionError(
                f"{found.problem or f'{disk} does not hold a converted filesystem'}; only the disk on which "
                "`kage mirror convert` ran can be converted back"
            )
        superblock, in_sync = found.leg.superblock, self._tools.replicas.in_sync()
        if superblock.slot is None or superblock.is_recovering or (in_sync and node not in in_sync):
            raise ConversionError(
                f"the replica on {disk} is not in sync: bring the mirror in service until {node} is in sync"
            )
        filesystem = self._parse(await self._read(layout.moved_offset, BLOCK))
        same_offset = superblock.data_offset_bytes == layout.header_bytes
        if not same_offset or filesystem.superblock_offset != layout.label_offset:
            raise ConversionError(
                f"{disk} no longer holds the filesystem that was converted: copy its files to another disk"
            )
        may_have_grown = superblock.size_bytes > layout.filesystem_end and not filesystem.clean
        if filesystem.size_bytes > layout.filesystem_end or may_have_grown:
            raise ConversionError(
                f"the mirror on {disk} has grown since the conversion, so its filesystem may extend past the "
                "mirror's header: copy its files to another disk"
            )
        return layout

    async def revert(self, layout: Layout) -> None:
        """Remove the device-mapper device and turn the converted disk back into a plain filesystem."""
        await self._mapping.apply(None)
        await self._blocking.run(lambda: disk_writes.revert(self._spec.disk, layout))

    def _require_first_replica(self, lose_writes_of: Collection[str]) -> None:
        if not self._spec.peers:
            raise ConversionError("a mirror needs at least two nodes: list them in the hierarchy's `nodes`")
        others = [node for node in self._tools.replicas.in_sync() if node != self._spec.node]
        if set(others) - set(lose_writes_of):
            raise ConversionError(
                f"the mirror already exists, and the replica on {' and '.join(others)} is recorded as in "
                f"sync; if that data is lost or no longer needed, add --lose-writes-of {','.join(others)}"
            )

    def _require_filesystem(self, found: FoundDisk) -> None:
        spec = self._spec
        if found.content is DiskContent.BLANK:
            raise ConversionError(
                f"{spec.disk} is blank, so there is nothing to convert: run kage mirror create {spec.tag} "
                f"{spec.node}"
            )
        if found.content is DiskContent.LEG:
            raise ConversionError(
                f"{spec.disk} already holds a replica of this mirror: see kage mirror status"
            )
        if found.content is DiskContent.UNREADABLE:
            raise ConversionError(f"{found.problem}; check the disk")
        if found.filesystem is None:
            raise ConversionError(
                f"{found.problem}; only a device that holds one self-contained ext4 or xfs filesystem can be "
                f"converted: name that partition or logical volume as the disk, or {_COPY_FILES_ADVICE}"
            )

    def _require_room_on_peers(self, layout: Layout, disk_bytes: Mapping[str, int]) -> None:
        for node in self._spec.peers:
            if node in disk_bytes and disk_bytes[node] < layout.min_peer_bytes:
                raise ConversionError(
                    f"the disk of {node} has {disk_bytes[node] // MIB} MiB, too little for a replica: "
                    f"enlarge it to at least {layout.min_peer_bytes // MIB} MiB"
                )

    def _describe(self, filesystem: Filesystem, request: Request) -> str:
        layout = filesystem.layout
        unknown = [node for node in self._spec.peers if node not in request.peer_disk_bytes]
        return (
            f"the {filesystem.type} filesystem on {self._spec.disk} ({layout.filesystem_end // MIB} MiB) "
            f"can be converted: the {(layout.header_bytes + MOVED_BYTES) // MIB} MiB after its end will be "
            "overwritten with the mirror's header and the filesystem's first MiB. The other nodes need disks "
            f"of at least {layout.min_peer_bytes // MIB} MiB"
            + (f"; the size of the disk of {' and '.join(unknown)} is unknown" if unknown else "")
        )

    def _parse(self, head: bytes) -> Filesystem:
        try:
            return parse_filesystem(head)
        except UnsupportedFilesystemError as error:
            raise ConversionError(f"cannot convert the filesystem on {self._spec.disk}: {error}") from error

    async def _require_clean(self, filesystem: Filesystem) -> None:
        clean = filesystem.clean
        if clean is None:
            await asyncio.to_thread(_require_program, "xfs_logprint")
            # A dirty log can list many transactions. The sed filter avoids reading them into memory.
            script = 'xfs_logprint -t "$0" | sed -n "/state: </{p;q}"'
            clean = "state: <CLEAN>" in await read_output(
                self._tools.run, "sh", "-c", script, self._spec.disk
            )
        if not clean:
            check = "xfs_repair" if filesystem.type == "xfs" else "e2fsck"
            raise ConversionError(
                f"the filesystem on {self._spec.disk} was not unmounted cleanly, or has errors: mount and "
                f"unmount it once, and run {check} if this error persists"
            )

    async def _require_tools(self) -> None:
        await asyncio.to_thread(_require_program, "mdadm")
        await asyncio.to_thread(_require_program, "dmsetup")
        try:
            await self._tools.run("modprobe", "--dry-run", "--quiet", "dm-zero")
        except CommandFailed as error:
            raise ConversionError(
                "the kernel module dm-zero is not available: install a kernel that includes it"
            ) from error

    async def _verify_header(self, layout: Layout) -> None:
        leg = await read_leg(layout.header_reader(self._read))
        if not isinstance(leg, Leg):
            raise ConversionError(
                "cannot convert the filesystem: mdadm wrote no valid mirror header "
                f"({leg.problem}); the filesystem is unchanged"
            )
        found = (leg.superblock.data_offset_bytes, leg.superblock.size_bytes)
        if found != (expected := (layout.header_bytes, layout.filesystem_end)):
            raise ConversionError(
                f"cannot convert the filesystem: mdadm chose data offset and size {found} "
                f"instead of {expected}; the filesystem is unchanged"
            )


def _require_program(program: str) -> None:
    if find_program(program) is None:
        raise ConversionError(f"{program} is not installed: {install_hint(program)}")
