"""Tests that a leg's disk covers md's bits wherever a table change is interrupted."""

import errno
from contextlib import nullcontext, suppress
from itertools import count

import pytest

from recovery_kits.mirror.fine import table
from recovery_kits.mirror.fine.table import PAGE, PAGE_SECTORS, SLOT_BYTES, Header, Slot

LEG, RAM = 1, 2
PAGES, HEADER, SLOT = range(250, 255), Header(250, b"header"), Slot(RAM, SLOT_BYTES)


class KilledError(BaseException):
    pass


class Disk:
    def __init__(self, number, step):
        self.number, self.size_bytes, self.content, self._step = number, 2 * SLOT_BYTES, {}, step

    def read(self, offset, length):
        return b"".join(self.content.get(at, bytes(PAGE)) for at in range(offset, offset + length, PAGE))

    def write(self, offset, content):
        for at in range(0, len(content), PAGE):
            self._step()
            self.content[offset + at] = content[at : at + PAGE]


class Kernel:
    """A wrapper through which md sets another bit in every page whenever it is not suspended."""

    def __init__(self):
        self.leg, self.ram = Disk(LEG, self.step), Disk(RAM, self.step)
        self.active, self.loaded, self.is_suspended = table.build_table(self.leg), None, False
        self.bits, self.steps_left, self.fault = 0, -1, KilledError

    def step(self):
        if not self.is_suspended:
            self.bits = self.bits << 1 | 1
            for page in PAGES:
                sector = page * PAGE_SECTORS
                start, _, device, offset = next(s for s in self.active if s.start + s.length > sector)
                disk = self.leg if device == LEG else self.ram
                disk.content[(offset + sector - start) * 512] = self.page
        for page in PAGES:
            assert int.from_bytes(self.leg.read(page * PAGE, PAGE)) & self.bits == self.bits
        self.steps_left -= 1
        if self.steps_left == -1:
            raise self.fault

    @property
    def page(self):
        return self.bits.to_bytes(PAGE)

    def read_table(self, _name):
        return self.active

    def suspend(self, _name):
        self.step()
        self.is_suspended = True

    def load(self, _name, segments):
        self.step()
        self.loaded = segments

    def resume(self, _name):
        try:
            self.step()
        except OSError:
            self.loaded = None
            raise
        self.active, self.loaded, self.is_suspended = self.loaded or self.active, None, False


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("fault", [KilledError, OSError(errno.EIO, "failed")])
def test_disk_has_every_bit_after_fault_at_any_step(monkeypatch, fault, reads):
    monkeypatch.setattr(table, "ram_path", str)
    for steps in count():
        kernel = Kernel()
        monkeypatch.setattr(table, "mapper", kernel)
        monkeypatch.setattr(table, "open_device", lambda _path, ram=kernel.ram: nullcontext(ram))
        table.place("w", kernel.leg, frozenset({250, 251, 254}), SLOT, header=HEADER, reads=reads)
        kernel.step()
        kernel.steps_left, kernel.fault = steps, fault
        with suppress(KilledError, OSError):
            table.place("w", kernel.leg, frozenset({250, 252, 253}), SLOT, header=HEADER, reads=reads)
            break
        assert fault is KilledError or not kernel.is_suspended
        kernel.resume("w")
        kernel.step()
    assert steps > 8
    assert table.read_placement("w")[:2] == ({250, 252, 253}, SLOT)
    assert kernel.leg.read(250 * PAGE, PAGE) == b"header".ljust(PAGE, b"\xff")
    assert kernel.leg.read(251 * PAGE, PAGE) == kernel.page
