"""A fake host for the fine bitmap: its block devices are files, and its device mapper and md are models."""

import errno
import os
import select
import shutil
import struct
import subprocess
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from agent.system.blocking import BlockingRunner
from recovery_kits.mirror import holders
from recovery_kits.mirror.fine import array, helper, mapper, ram, table, wrappers
from recovery_kits.mirror.fine.mapper import Segment
from recovery_kits.mirror.fine.table import PAGE, SECTOR, SLOT_BYTES
from recovery_kits.mirror.md import geometry
from recovery_kits.mirror.md.geometry import GIB, KIB, MIB
from recovery_kits.mirror.md.superblock import SUPERBLOCK_AT, superblock_checksum
from recovery_kits.mirror.md.sysfs import WRAPPER_PREFIX
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.kits.mirror.legs import ARRAY, DiskLeg

SIZE_BYTES, FINE_CHUNK_BYTES = 20 * GIB, 128 * KIB
HEADER_PAGE = geometry.fine_position(SIZE_BYTES, FINE_CHUNK_BYTES) // PAGE
LEGS = ("sdx", "nbd0")
ONES = b"\xff" * PAGE
_NUMBERS = {name: os.makedev(240, minor) for minor, name in enumerate((*LEGS, "ram0"))}
_NAMES = {number: name for name, number in _NUMBERS.items()}


def wrapper_name(leg):
    return f"{WRAPPER_PREFIX}{ARRAY.hex}-{leg}"


class FakeHost:
    """Two legs, a RAM disk and a device mapper that answers ioctls. The helper runs in this process."""

    def __init__(self, directory, monkeypatch):
        self._dev, self._block = directory / "dev", directory / "block"
        self._dev.mkdir()
        (self._block / "ram0").mkdir(parents=True)
        (self._dev / "control").touch()
        for name in _NUMBERS:
            (self._dev / name).touch()
            self.resize(name, 3 * SLOT_BYTES)
        self.devices = {}  # the device mapper's devices, by name
        self.in_use = set()  # the block devices that cannot be opened exclusively
        self.writes = {}  # the number of writes to each page that dm-stats reports at every poll
        self.helper_runs, self.pauses = 0, 0
        self.before_helper = self.before_open = self.during_pause = lambda *_: None
        self.ioctl_errno = self.reply_flags = 0
        self._monkeypatch = monkeypatch
        processes = SimpleNamespace(run=self._run_helper, TimeoutExpired=subprocess.TimeoutExpired)
        for module, attributes in {
            mapper: {
                "CONTROL": str(self._dev / "control"),
                "fcntl": SimpleNamespace(ioctl=self._ioctl),
                "node": lambda name: str(self._dev / self._find(name).node),
            },
            table: {
                "open_device": self.open_device,
                "ram_path": _NAMES.get,
                "time": SimpleNamespace(sleep=self._pause),
            },
            ram: {"open_device": self.open_device, "SYS_BLOCK": self._block},
            array: {"open_device": self.open_device},
            holders: {"_BLOCK": self._block},
            wrappers: {
                "SYS_BLOCK": self._block,
                "read_direct": lambda path, offset, length: self.read(path.name, offset, length),
                "device_size_bytes": lambda path: (self._dev / path.name).stat().st_size,
                "subprocess": processes,
            },
            helper: {
                "_ROOT_CGROUPS": (),
                "signal": Mock(),
                "set_process_name": Mock(),
                "protect_from_memory_pressure": Mock(),
            },
        }.items():
            for name, value in attributes.items():
                monkeypatch.setattr(module, name, value)

    def resize(self, device, size_bytes):
        os.truncate(self._dev / device, size_bytes)

    def read(self, device, offset, length=PAGE):
        with (self._dev / device).open("rb") as file:
            return os.pread(file.fileno(), length, offset)

    def write(self, device, offset, content):
        with (self._dev / device).open("r+b") as file:
            os.pwrite(file.fileno(), content, offset)

    def write_as_md(self, leg, offset, content):
        """Write whole pages to a leg, through its wrapper if it has one."""
        wrapper = self.devices.get(wrapper_name(leg))
        for at in range(0, len(content), PAGE):
            device, sector = leg, (offset + at) // SECTOR
            if wrapper is not None:
                segment = next(line for line in wrapper.active if sector < line.start + line.length)
                device, sector = _NAMES[segment.device], segment.offset + sector - segment.start
            self.write(device, sector * SECTOR, content[at : at + PAGE])

    def hot_pages(self, leg):
        return table.read_placement(wrapper_name(leg)).hot

    @contextmanager
    def open_device(self, path, flags=os.O_RDWR):
        name = Path(path).name
        self.before_open(name)
        if flags & os.O_EXCL and name in self.in_use:
            raise OSError(errno.EBUSY, f"{path} is in use")
        with (self._dev / name).open("r+b" if flags & os.O_RDWR else "rb") as file:
            device = table.Device(file.fileno())
            device.number = _NUMBERS[name]
            yield device

    def _pause(self, _seconds):
        self.pauses += 1
        self.during_pause()

    def _run_helper(self, argv, *, stdin, **_options):
        def wait_for_input(_readers, writers, errors, limit_s):
            return select.select([stdin], writers, errors, limit_s)

        self.helper_runs += 1
        self._monkeypatch.setattr(helper, "os", SimpleNamespace(write=lambda _, data: os.write(stdin, data)))
        self._monkeypatch.setattr(helper, "select", SimpleNamespace(select=wait_for_input))
        try:
            self.before_helper()
            helper.main(*argv[-2:])
        except SystemExit as error:
            return subprocess.CompletedProcess(argv, 1, b"", str(error).encode())
        return subprocess.CompletedProcess(argv, 0, b"", b"")

    def _find(self, name):
        if name not in self.devices:
            raise OSError(errno.ENXIO, "No such device or address")
        return self.devices[name]

    def _ioctl(self, _control, request, buffer):
        if self.ioctl_errno:
            raise OSError(self.ioctl_errno, os.strerror(self.ioctl_errno))
        _, _, _, _, start, count, _, flags, _, _, _, raw_name = mapper._HEADER.unpack_from(buffer)
        name, content, reply = raw_name.rstrip(b"\0").decode(), bytes(buffer[start:]), b""
        device = self._create(name) if request & 0xFF == mapper._CREATE else self._find(name)
        match request & 0xFF:
            case mapper._REMOVE if not flags & mapper._DEFERRED:
                del self.devices[name]
                shutil.rmtree(self._block / device.node)
                (self._block / name.rpartition("-")[2] / "holders" / device.node).unlink()
            case mapper._SUSPEND:
                device.is_suspended = bool(flags & mapper._SUSPENDED)
                if not device.is_suspended:
                    device.active, device.loaded = device.loaded or device.active, None
            case mapper._LOAD:
                device.loaded = _parse_table(content, count)
            case mapper._TABLE:
                count, reply = len(device.active), _format_table(device.active)
            case mapper._MESSAGE if content[8:].startswith(b"@stats_print_clear"):
                reply = "".join(f"0+8 0 0 0 0 {self.writes.get(page, 0)}\n" for page in range(256)).encode()
        flags = self.reply_flags | mapper._SUSPENDED * device.is_suspended
        mapper._HEADER.pack_into(buffer, 0, 4, 0, 0, start + len(reply), start, count, 0, flags, 0, 0, 0, b"")
        buffer[start : start + len(reply)] = reply

    def _create(self, name):
        node = f"dm-{len(list(self._dev.iterdir()))}"
        (self._dev / node).touch()
        (self._block / node / "dm").mkdir(parents=True)
        (self._block / node / "dm/name").write_text(name)
        stacked = self._block / name.rpartition("-")[2] / "holders"
        stacked.mkdir(parents=True, exist_ok=True)
        (stacked / node).touch()
        self.devices[name] = SimpleNamespace(node=node, active=[], loaded=None, is_suspended=False)
        return self.devices[name]


_LINE = struct.Struct("=QQiI16s56s")


def _parse_table(content, count):
    segments = []
    for start, length, _, _, _, parameters in _LINE.iter_unpack(content[: count * _LINE.size]):
        major, minor, offset = map(int, parameters.rstrip(b"\0").replace(b":", b" ").split())
        segments.append(Segment(start, length, os.makedev(major, minor), offset))
    return segments


def _format_table(segments):
    content = b""
    for start, length, device, offset in segments:
        parameters = f"{os.major(device)}:{os.minor(device)} {offset}".encode()
        content += _LINE.pack(start, length, 0, len(content) + _LINE.size, b"linear", parameters)
    return content


class FakeMd(array.FineArray):
    """A `FineArray` whose mdadm commands and sysfs attributes act on a model, which writes to the legs."""

    def __init__(self, host, runtime):
        self.log = []
        tools = SimpleNamespace(run=AsyncMock(), log=self.log.append)
        spec = replace(SPEC, uuid=ARRAY, runtime=runtime)
        super().__init__(spec, tools, BlockingRunner("the disk", timeout_s=30))
        self._host, self.is_running = host, False
        self.metadata = DiskLeg(size_sectors=SIZE_BYTES // SECTOR, chunk=64 * MIB)
        self.data_offset_bytes = MIB
        self.faulty = set()
        self.commands = []  # the arguments of each mdadm command
        self.write_errors = []  # the errnos with which the next changes of the bitmap's location fail

    async def start(self, *, fine=True, wrapped=True):
        """Run the array on both legs, as an assembly and an attachment would leave it."""
        self.is_running = True
        if fine:
            self._set_metadata(chunk=FINE_CHUNK_BYTES, bitmap_sector=(HEADER_PAGE - 1) * PAGE // SECTOR)
        for leg in LEGS if wrapped else ():
            (await self.wrappers.create(leg)).close()
        self.flush()

    def flush(self, **changes):
        """Change the metadata, and write it to each working leg."""
        self._set_metadata(**changes)
        superblock, bitmap = self.metadata.superblock(), self.metadata.bitmap()
        struct.pack_into("<Q", superblock, 128, self.data_offset_bytes // SECTOR)
        struct.pack_into("<I", superblock, 216, superblock_checksum(bytes(superblock), 2))
        for leg in set(LEGS) - self.faulty:
            self._host.write_as_md(leg, SUPERBLOCK_AT, superblock)
            if self.metadata.features & 1:
                self._host.write_as_md(leg, self._bitmap_at_bytes, bitmap + bytes(-len(bitmap) % PAGE))

    def _set_metadata(self, **changes):
        self.metadata = replace(self.metadata, **changes)

    @property
    def _bitmap_at_bytes(self):
        return SUPERBLOCK_AT + self.metadata.bitmap_sector * SECTOR

    def _load_bitmap(self, sector, chunk_bytes):
        events = self.metadata.events + 2
        counters = {"events": events, "bitmap_events": events, "cleared": events}
        self.flush(features=1, bitmap_sector=sector, chunk=chunk_bytes, **counters)

    def _read(self):
        if not self.is_running:
            return None
        members = tuple(
            member(
                leg,
                slot=slot,
                write_mostly=leg != "sdx",
                in_sync=leg not in self.faulty,
                faulty=leg in self.faulty,
                wrapper=holders.mapped_device(wrapper_name(leg)) or "",
            )
            for slot, leg in enumerate(LEGS)
        )
        state = replace(RUNNING, size_bytes=SIZE_BYTES, degraded=len(self.faulty), members=members)
        if not self.metadata.features & 1:
            return state
        return replace(state, chunk_bytes=self.metadata.chunk, bitmap_at_bytes=self._bitmap_at_bytes)

    async def _device_bytes(self, _path):
        return SIZE_BYTES

    async def _attribute(self, _attribute):
        return "none"

    async def _write(self, attribute, value):
        if attribute == "bitmap/location":
            if self.write_errors:
                raise OSError(number := self.write_errors.pop(0), os.strerror(number))
            header = self._host.read("sdx", SUPERBLOCK_AT + int(value) * SECTOR)
            self._load_bitmap(int(value), *struct.unpack_from("<I", header, 52))

    async def _mdadm(self, *argv):
        self.commands.append(argv)
        self.is_running = argv[0] != "--stop"
        if "--bitmap=none" in argv:
            self.flush(features=0)
        for option in argv:
            if option.startswith("--bitmap-chunk="):
                self._load_bitmap(8, int(option.partition("=")[2].removesuffix("K")) * KIB)
