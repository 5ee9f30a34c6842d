"""Tests that incomplete or misdirected I/O on the devices of a fine bitmap raises an error."""

import os
from types import SimpleNamespace

import pytest

from recovery_kits.mirror.fine import mapper, table
from recovery_kits.mirror.fine.table import PAGE


def test_read_beyond_the_end_fails_instead_of_returning_clean_bits(host):
    with host.open_device("sdx") as device, pytest.raises(OSError, match=r"read .* was incomplete"):
        device.read(device.size_bytes - PAGE, 2 * PAGE)


def test_partial_write_fails(host, monkeypatch):
    monkeypatch.setattr(table.os, "pwritev", lambda *_: PAGE)
    with host.open_device("sdx") as device, pytest.raises(OSError, match=r"write .* was incomplete"):
        device.write(0, bytes(2 * PAGE))


def test_truncated_table_is_not_taken_for_a_table_without_hot_pages(host):
    mapper.create("wrapper")
    host.reply_flags = mapper._BUFFER_FULL
    with pytest.raises(OSError, match="too long"):
        table.read_placement("wrapper")


def test_stale_device_node_is_rejected(monkeypatch):
    numbers = {"/dev/dm-3": os.makedev(253, 3)}
    files = SimpleNamespace(minor=os.minor, stat=lambda path: SimpleNamespace(st_rdev=numbers[path]))
    monkeypatch.setattr(mapper, "os", files)
    monkeypatch.setattr(mapper, "_call", lambda *_: SimpleNamespace(device=os.makedev(253, 3)))
    assert mapper.node("wrapper") == "/dev/dm-3"
    numbers["/dev/dm-3"] = os.makedev(8, 3)
    with pytest.raises(OSError, match="is not the device wrapper"):
        mapper.node("wrapper")
