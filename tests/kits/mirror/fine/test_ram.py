"""Tests that a slot for hot pages never overwrites data that another user keeps on a RAM disk."""

import errno

import pytest

from recovery_kits.mirror.fine import mapper, ram
from recovery_kits.mirror.fine.table import PAGE, SLOT_BYTES


def claim(wrapper):
    """Return the number of the slot that `wrapper` gets."""
    if not mapper.exists(wrapper):
        mapper.create(wrapper)
    return ram.claim_slot(wrapper).offset // SLOT_BYTES


def test_each_wrapper_keeps_its_own_slot_until_it_is_removed(host):
    assert [claim(wrapper) for wrapper in ("a", "b", "a", "c", "b")] == [0, 1, 0, 2, 1]
    with pytest.raises(OSError, match="no unused RAM disk"):
        claim("d")
    mapper.remove("b")
    assert claim("d") == 1


def test_slot_with_foreign_content_is_skipped(host):
    claim("a")
    host.write("ram0", SLOT_BYTES, b"foreign")
    assert claim("b") == 2
    assert host.read("ram0", SLOT_BYTES, 7) == b"foreign"


@pytest.mark.parametrize("use", ["data", "exclusive"])
def test_ram_disk_of_another_user_is_not_written(host, use):
    if use == "data":
        host.write("ram0", SLOT_BYTES - 1, b"x")
    else:
        host.in_use.add("ram0")
    with pytest.raises(OSError, match="no unused RAM disk"):
        claim("a")
    assert host.read("ram0", 0) == bytes(PAGE)


def test_slot_is_not_reused_if_the_existence_of_its_wrapper_is_unknown(host):
    claim("a")
    host.ioctl_errno = errno.ENOMEM
    with pytest.raises(OSError, match="no unused RAM disk"):
        ram.claim_slot("b")
