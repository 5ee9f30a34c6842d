"""Negative controls for the lab's fault injectors, on each kind of guest.

A fault test passes trivially if its fault has no effect. Each test here therefore shows that an operation
works without the fault, and fails with it.
"""

import subprocess
import time
from collections.abc import Iterator

import pytest

from tests.lab import debian, image
from tests.lab import guest as guests
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.disk import Disk, DiskFault, everything, nothing, some
from tests.lab.guest import Guest
from tests.lab.lab import VmLab
from tests.lab.probes import FIRST, GATEWAY, SECOND, reaches, read_letters, wait_reached, write_blocks
from tests.lab.uml import InstalledGuest, UmlGuest
from tests.machines.machine import CommandFailedError, wait_until
from tests.support.logs import LOGS, tails

pytestmark = pytest.mark.cluster

READ = ("dd", "if=/dev/vda", "of=/dev/null", "bs=4k", "count=1", "iflag=direct")
WRITE = ("dd", "if=/dev/zero", "of=/dev/vda", "bs=4k", "count=1", "oflag=direct")
SLOW_KINDS = ("installed", "emulated")
BOOT_ID = "/proc/sys/kernel/random/boot_id"


@pytest.fixture(
    scope="module", params=["uml", *(pytest.param(kind, marks=pytest.mark.long) for kind in SLOW_KINDS)]
)
def lab(built: None, request: pytest.FixtureRequest) -> Iterator[VmLab]:
    """Provide two running guests of one kind. Each test must leave them running."""
    root = None
    if request.param == "installed":
        try:
            debian.BARE.require()
        except image.LabUnavailableError as exc:
            pytest.skip(str(exc))
        root = debian.BARE.image
    with VmLab(root=root, kind=Guest if request.param == "emulated" else UmlGuest) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        yield lab


@pytest.fixture
def guest(lab: VmLab) -> Iterator[Guest]:
    """Provide db-01 once it reaches its peer on both networks, and heal the network after the test."""
    wait_reached(lab, FIRST, SECOND)
    yield lab.guests["db-01"]
    lab.heal()


@pytest.fixture
def disk(guest: Guest) -> Iterator[Disk]:
    """Provide the guest's /dev/vda, and check that it works before the test and after its fault."""
    disk = guest.state if isinstance(guest, InstalledGuest) else guest.data
    guest.run(*WRITE)
    guest.run(*READ)
    yield disk
    disk.set_fault(DiskFault.NONE)
    guest.run(*WRITE)


@pytest.mark.parametrize(("policy", "left"), [("nothing", "a"), ("some", "ab"), ("everything", "b")])
def test_power_cut_keeps_flushed_writes_and_applies_policy_to_others(
    lab: VmLab, guest: Guest, policy: str, left: str
) -> None:
    write_blocks(guest, "/dev/vda", "a")
    guest.run("sync", "/dev/vda")
    write_blocks(guest, "/dev/vda", "b")
    lab.power_cut(guest.name, {"nothing": nothing, "some": some(seed=3), "everything": everything}[policy])
    assert not guest.on
    lab.start(guest.name)
    assert read_letters(guest, "/dev/vda") == set(left)


def test_power_cut_loses_memory_and_unflushed_writes_to_state_filesystem(lab: VmLab, guest: Guest) -> None:
    mount, boot = "/" if isinstance(guest, InstalledGuest) else "/mnt/disk/", guest.read(BOOT_ID)
    # A journal commit or another program's fsync would also flush the test's writes.
    if isinstance(guest, InstalledGuest):
        guest.run("systemctl", "is-system-running", "--wait", check=False, timeout_s=240)
        guest.run("journalctl", "--relinquish-var")
    guest.shell(f"mount -o remount,commit=600 /dev/vdb {mount}; touch /run/lost")
    write_blocks(guest, f"{mount}file", "a")
    guest.run("sync")
    write_blocks(guest, f"{mount}file", "b")
    lab.power_cut(guest.name)
    lab.start(guest.name)
    assert read_letters(guest, f"{mount}file") == {"a"}
    assert "lost" not in guest.run("ls", "/run").split()
    assert guest.read(BOOT_ID) != boot


def test_hanging_disk_blocks_only_its_reader(guest: Guest, disk: Disk) -> None:
    disk.set_fault(DiskFault.HANG)
    reader = guest.spawn(*READ, log="reader.log")
    wait_until(lambda: guest.read("/sys/block/vda/inflight").split()[0] == "1", 60, "the read is in flight")
    with pytest.raises(subprocess.TimeoutExpired):
        guest.run(*READ, timeout_s=2)
    assert " D " in guest.read(f"/proc/{reader.pid}/stat")
    disk.set_fault(DiskFault.NONE)
    assert reader.wait(60) == 0


def test_failing_disk_rejects_reads_and_writes(guest: Guest, disk: Disk) -> None:
    disk.set_fault(DiskFault.FAIL)
    for command in (READ, WRITE):
        with pytest.raises(CommandFailedError, match="Input/output error"):
            guest.run(*command)


def test_full_disk_rejects_only_writes(guest: Guest, disk: Disk) -> None:
    disk.set_fault(DiskFault.FULL)
    with pytest.raises(CommandFailedError, match="Input/output error"):  # virtio has no code for ENOSPC.
        guest.run(*WRITE)
    guest.run(*READ)


def test_slow_disk_delays_each_request(guest: Guest, disk: Disk) -> None:
    disk.set_fault(DiskFault.SLOW)
    started = time.monotonic()
    guest.run(*READ, "count=4")
    assert time.monotonic() - started >= 4 * disk.slow_s


def test_cut_drops_packets_only_on_named_device(lab: VmLab, guest: Guest) -> None:
    lab.cut("db-02", "eth1")
    wait_reached(lab, FIRST)
    assert not reaches(lab, SECOND)
    assert lab.guests["db-02"].read("/sys/class/net/eth1/carrier") == "1\n"
    lab.heal()
    wait_reached(lab, SECOND)


def test_partitioned_guests_reach_only_gateway(lab: VmLab, guest: Guest) -> None:
    lab.partition(*lab.nodes)
    wait_reached(lab, GATEWAY)
    assert not reaches(lab, FIRST)
    assert not reaches(lab, SECOND)
    lab.heal()
    wait_reached(lab, FIRST, SECOND)


def test_frozen_guest_does_not_respond_until_thawed(lab: VmLab, guest: Guest) -> None:
    peer = lab.guests["db-02"]
    boot = peer.read(BOOT_ID)
    peer.freeze()
    try:
        assert not reaches(lab, FIRST)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(guests, "RESPONSE_MARGIN_S", 0.0)
            with pytest.raises(GuestUnresponsiveError):
                peer.run("true", timeout_s=0.5)
    finally:
        peer.thaw()
    wait_reached(lab, FIRST)
    assert peer.read(BOOT_ID) == boot
