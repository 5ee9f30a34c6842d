"""Tests for reading and controlling an md array through sysfs, including inactive and changing arrays."""

import asyncio
import errno
import io
import os
import threading
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from agent.system.blocking import BlockingRunner
from recovery_kits.mirror.md.array import Array, array_uuid
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.superblock import NoLeg
from recovery_kits.mirror.md.sysfs import InFlight, Traffic, find, read_state
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.legs import DiskLeg, Image

ARRAY_UUID = array_uuid("garoon", "mirror-r0")
STARTED = {
    "array_state": "active", "raid_disks": "2", "degraded": "1", "sync_action": "recover",
    "sync_completed": "1024 / 4096", "sync_speed": "2048", "mismatch_cnt": "128", "last_sync_action": "check",
    "resync_start": "none",
}  # fmt: skip


def add_array(sys_block: Path, name: str, uuid: UUID, attributes: dict[str, str]) -> Path:
    """Create the sysfs directory of an md array, and return its path."""
    block = sys_block / name
    write(block, {"size": "8192", "inflight": "       1        2"})
    write(block / "md", {"uuid": str(uuid), **attributes})
    return block


def add_member(block: Path, name: str, state: str, slot: str) -> None:
    """Add the sysfs directory of a leg to the array at `block`."""
    leg = block / f"md/dev-{name}"
    write(leg, {"state": state, "slot": slot, "errors": "0", "bad_blocks": ""})
    write(leg / "block", {"inflight": "       0        3"})


def write(folder: Path, attributes: dict[str, str]) -> None:
    folder.mkdir(parents=True)
    for name, value in attributes.items():
        (folder / name).write_text(f"{value}\n")


def array_in(sys_block: Path, run: ScriptedRunner) -> Array:
    """Return the `Array` of the mirror under test, using `sys_block` in place of /sys/block."""
    return Array(
        "/dev/md/r0",
        ARRAY_UUID,
        "/dev/vda",
        run=run,
        blocking=BlockingRunner("r0", timeout_s=10),
        sys_block=sys_block,
    )


@pytest.mark.parametrize(
    ("state", "stable_writes", "speed", "leg", "is_foreign"),
    [
        ("clean", "0", "200000 (system)", "vda", True),
        ("clean", "1", "200000 (system)", "vda", False),
        ("clean", "0", "1024 (local)", "vda", False),
        ("clean", "0", "200000 (system)", "nbd0", False),  # Release 0.3.0 left no other mark.
        ("read-auto", "0", "200000 (system)", "vda", True),  # The first write would succeed.
        ("readonly", "0", "200000 (system)", "vda", False),
    ],
)
def test_writable_array_is_foreign_unless_it_has_a_mark_of_an_agent(
    tmp_path: Path, state: str, stable_writes: str, speed: str, leg: str, is_foreign: bool
) -> None:
    attributes = {**STARTED, "array_state": state, "sync_speed_max": speed}
    block = add_array(tmp_path, "md127", ARRAY_UUID, attributes)
    write(block / "queue", {"stable_writes": stable_writes})
    add_member(block, leg, "in_sync", "0")
    assert read_state(block).is_foreign is is_foreign


def test_read_state_reports_members_and_resync_progress(tmp_path: Path) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    add_member(block, "vda", "in_sync", "0")
    add_member(block, "nbd0", "write_mostly", "1")
    state = read_state(block)
    assert (state.name, state.uuid, state.state, state.degraded) == ("md127", ARRAY_UUID, "active", 1)
    assert (state.sync_fraction, state.sync_bytes_per_s, state.mismatch_bytes) == (0.25, 2 << 20, 65536)
    assert (state.size_bytes, state.in_flight) == (4 << 20, InFlight(1, 2))
    disk, copied_to = state.member("vda"), state.member("nbd0")
    assert disk
    assert disk.in_sync
    assert copied_to
    assert copied_to.write_mostly
    assert (copied_to.in_sync, copied_to.faulty) == (False, False)
    assert copied_to.in_flight == InFlight(0, 3)


class ChangingAttribute(io.RawIOBase):
    """A sysfs attribute that changes between reads. As in md, each read continues at the previous read's
    offset.
    """

    def __init__(self, *values: bytes) -> None:
        self._values, self._at = list(values), 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:
        value = self._values.pop(0) if self._values[1:] else self._values[0]
        part = value[self._at :][: len(buffer)]
        buffer[: len(part)] = part
        self._at += len(part)
        return len(part)


def test_attribute_that_changes_during_read_is_not_torn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    add_member(block, "nbd0", "", "1")
    changing = {
        "sync_completed": (b"512 / 4096\n", b"1024 / 4096\n"),
        "sync_action": (b"idle\n", b"recover\n"),
        "state": (b"in_sync\n", b"in_sync,write_mostly\n"),
    }
    real = Path.open

    def opened(path: Path, mode: str = "r", **options: Any) -> io.IOBase:
        if path.name not in changing:
            return real(path, mode, **options)
        raw = ChangingAttribute(*changing[path.name])
        return raw if "b" in mode else io.TextIOWrapper(io.BufferedReader(raw))

    monkeypatch.setattr(Path, "open", opened)
    state = read_state(block)
    assert (state.sync_fraction, state.sync_action, state.members[0].in_sync) == (0.125, "idle", True)


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ENODEV])
def test_leg_that_is_removed_during_read_is_left_out_unless_array_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    add_member(block, "vda", "in_sync", "0")
    add_member(block, "nbd0", "faulty", "none")
    real, later_state = Path.open, "active"

    def opened(path: Path, *arguments: Any, **options: Any) -> io.IOBase:
        if path == block / "md/dev-nbd0/errors":
            (block / "md/array_state").write_text(later_state)
            raise OSError(number, os.strerror(number))
        return real(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", opened)
    assert [member.name for member in read_state(block).members] == ["vda"]
    later_state = "clear"
    with pytest.raises(OSError, match=os.strerror(number)):
        read_state(block)


def test_unparsable_attribute_raises_os_error(tmp_path: Path) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED | {"degraded": ""})
    with pytest.raises(OSError, match=r"cannot parse the array state in .*md127"):
        read_state(block)


def test_partly_assembled_array_is_found_by_local_disk_and_stopped(tmp_path: Path) -> None:
    """Linux 6.1 reports neither a UUID nor a number of legs for a partly assembled array."""
    for name, disk in (("md126", "vdb"), ("md127", "vda")):
        block = add_array(tmp_path, name, UUID(int=0), {"array_state": "inactive", "raid_disks": ""})
        add_member(block, disk, "spare", "none")
    run = ScriptedRunner()
    run.respond("mdadm")
    array = array_in(tmp_path, run)
    state = asyncio.run(array.state())
    assert state is not None
    assert (state.is_started, state.sync_fraction, state.sync_action) == (False, 0.0, "idle")
    asyncio.run(array.stop())
    assert run.calls == [("mdadm", "--stop", "/dev/md127")]


def test_running_array_is_found_only_by_uuid(tmp_path: Path) -> None:
    add_member(add_array(tmp_path, "md126", UUID(int=1), STARTED), "vda", "in_sync", "0")
    write(tmp_path / "md125/md", {"uuid": "", "array_state": "clear"})
    assert find(ARRAY_UUID, "vda", tmp_path) is None
    assert asyncio.run(array_in(tmp_path, ScriptedRunner()).state()) is None
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    assert find(ARRAY_UUID, "vda", tmp_path) == block


def test_re_add_aborts_and_thaws_array_if_dirty_bits_are_not_persisted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle = {"sync_action": "idle", "bitmap_set_bits": "", "resync_start": "0"}
    block, run = add_array(tmp_path, "md127", ARRAY_UUID, STARTED | idle), ScriptedRunner()
    array = array_in(tmp_path, run)

    async def read_clean_leg(_device: Path) -> Leg | NoLeg:
        return await read_leg(Image(DiskLeg(array=ARRAY_UUID).image()))

    monkeypatch.setattr(array, "_read_metadata", read_clean_leg)
    with pytest.raises(OSError, match="md did not mark 7 of 7 chunks"):
        asyncio.run(array.re_add("nbd0", Chunks(((3, 9),))))
    assert (block / "md/bitmap_set_bits").read_text().startswith("3-9")
    assert (block / "md/sync_action").read_text().startswith("idle")
    assert run.calls == []


@pytest.mark.parametrize("is_full", [False, True], ids=["re-add", "add"])
def test_leg_that_is_already_a_member_is_not_taken_as_added(tmp_path: Path, is_full: bool) -> None:
    add_member(add_array(tmp_path, "md127", ARRAY_UUID, STARTED), "nbd0", "in_sync", "1")
    array = array_in(tmp_path, ScriptedRunner())
    with pytest.raises(OSError, match="another program has added nbd0"):
        asyncio.run(array.add("nbd0") if is_full else array.re_add("nbd0", Chunks()))


def test_membership_changes_when_a_leg_is_added_again(tmp_path: Path) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    add_member(block, "nbd0", "in_sync", "1")
    before = read_state(block).members[0].membership
    assert read_state(block).members[0].membership == before
    (block / "md/dev-nbd0").rename(tmp_path / "removed")
    add_member(block, "nbd0", "in_sync", "1")
    assert read_state(block).members[0].membership not in {0, before}


def test_array_uuid_is_derived_from_cluster_and_tag() -> None:
    assert array_uuid("garoon", "mirror-r0") == ARRAY_UUID
    assert len({array_uuid("garoon", "a"), array_uuid("garoon", "b"), array_uuid("other", "a")}) == 3


def test_set_raid_disks_writes_only_changed_value(tmp_path: Path) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    array, places = array_in(tmp_path, ScriptedRunner()), block / "md/raid_disks"
    asyncio.run(array.set_raid_disks(3))
    assert places.read_text().strip() == "3"
    before = places.stat().st_mtime_ns
    asyncio.run(array.set_raid_disks(3))
    assert places.stat().st_mtime_ns == before


@pytest.mark.parametrize(
    ("limit_bytes_per_s", "least", "most"),
    [(200 * 1024, "1", "200"), (500, "1", "1"), (1 << 50, "1", "2147483647"), (None, "system", "2147483647")],
)
def test_speed_limit_also_lowers_minimum_sync_speed(
    tmp_path: Path, limit_bytes_per_s: int | None, least: str, most: str
) -> None:
    blank = dict.fromkeys(("sync_speed_min", "sync_speed_max", "sync_force_parallel"), "")
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED | blank)
    asyncio.run(array_in(tmp_path, ScriptedRunner()).set_speed_limit(limit_bytes_per_s))
    written = [(block / f"md/sync_speed_{end}").read_text().strip() for end in ("min", "max")]
    assert written == [least, most]
    assert (block / "md/sync_force_parallel").read_text().strip() == "1"


def test_traffic_separates_the_reads_of_a_resync_from_those_of_the_application(tmp_path: Path) -> None:
    block = add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    (block / "stat").write_text("      10 0 160 9 20 0 320 9\n")
    for name, counters in (("vda", "26 0 2208 9 20 0 320 9"), ("nbd0", "0 0 0 0 36 0 2368 9")):
        add_member(block, name, "in_sync", "0")
        (block / f"md/dev-{name}/block/stat").write_text(counters)
    assert asyncio.run(array_in(tmp_path, ScriptedRunner()).traffic()) == Traffic(30, 1 << 20, 320)


def test_many_concurrent_reads_of_a_responsive_array_all_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_array(tmp_path, "md127", ARRAY_UUID, STARTED)
    array = array_in(tmp_path, ScriptedRunner())
    read = array._read
    is_scheduled = threading.Event()  # On a busy host, the threads run only after every caller has arrived.
    monkeypatch.setattr(array, "_read", lambda: is_scheduled.wait(30) and read())

    async def read_together() -> list[Any]:
        reads = [asyncio.create_task(array.state()) for _ in range(10)]
        for _ in range(5):
            await asyncio.sleep(0)
        is_scheduled.set()
        return await asyncio.gather(*reads)

    assert [state.name for state in asyncio.run(read_together())] == ["md127"] * 10
