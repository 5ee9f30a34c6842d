"""Tests that a replica which udev or an operator adds to a mirror's array never passes as in sync."""

import pytest

from tests.lab.debian import DATABASE
from tests.lab.disk import everything
from tests.lab.guest import poll_until
from tests.lab.image import LabUnavailableError
from tests.lab.lab import DEFAULT_GUEST, NODES, STABLE_GUEST, VmLab
from tests.lab.udev_mirror import DEVICE, DISK_MB, UdevMirror, copy_udev
from tests.lab.writes import TIMEOUT_S
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

RELEASE = "298fcbfc"  # 0.7.0, the last release that does not record its attachments
# Creates an array of the host itself on a loop device and an NBD device, and removes the latter again.
OWN_ARRAY = """
modprobe loop; truncate -s 8M /run/own; nbdkit -U /run/own.sock memory 8M
loop=$(losetup --find --show /run/own); nbd-client -u /run/own.sock /dev/nbd9 >/dev/null 2>&1
mdadm --create /dev/md9 --quiet --run -l1 -n2 --assume-clean --bitmap=internal $loop /dev/nbd9
mdadm /dev/md9 --quiet --fail /dev/nbd9
until mdadm /dev/md9 --quiet --remove /dev/nbd9; do sleep 0.1; done
"""


@pytest.fixture(
    scope="module",
    params=[
        pytest.param((DEFAULT_GUEST, {}), id="fine"),
        pytest.param((STABLE_GUEST, {"bitmap_chunk_kib": 64}), id="coarse-6.1", marks=pytest.mark.long),
        pytest.param((DEFAULT_GUEST, {"mode": "async"}), id="async", marks=pytest.mark.long),
    ],
)
def rig(request):
    try:
        DATABASE.require()
    except LabUnavailableError as error:
        pytest.skip(str(error))
    kind, parameters = request.param
    with VmLab(NODES, DISK_MB, kind=kind) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        copy_udev(lab)
        lab.start()
        rig = UdevMirror(lab, **parameters)
        rig.create()
        yield rig


def re_add(rig, device):
    holders = f"/sys/block/{device}/holders"  # The kernel removes a wrapper with a delay.
    poll_until(lambda: not rig.guest.run("ls", holders), TIMEOUT_S, "the device is free")
    rig.guest.run("mdadm", DEVICE, "--re-add", f"/dev/{device}")
    rig.wait_md_complete()


def take_out(rig, *, is_local=False):
    """Fail and remove a leg, as an operator would."""
    option = "-L" if is_local else "-l"
    (state,) = rig.guest.shell(f"grep {option} write_mostly /sys/block/md*/md/dev-*/state || true").split()
    rig.guest.shell(f"echo faulty >{state}; while [ -e {state} ]; do echo remove >{state} || sleep 0.1; done")


def test_udev_re_adds_disk_of_the_hosts_own_array_but_no_replica(rig):
    rig.mask_rule(masked=False)
    rig.diverge()
    rig.return_target("_add")
    assert not rig.announce(rig.find_leg())
    rig.guest.shell(OWN_ARRAY)
    assert rig.announce("nbd9")
    rig.guest.shell("mdadm --stop /dev/md9; nbd-client -d /dev/nbd9")
    rig.open_trap()
    assert rig.wait_identical()["kind"] == "union"


def test_replica_that_udev_re_adds_without_the_rule_is_attached_again(rig):
    rig.mask_rule(masked=True)
    rig.diverge()
    rig.return_target("_add")
    assert rig.announce(rig.find_leg())
    rig.wait_md_complete()
    rig.mask_rule(masked=False)
    rig.open_trap()
    rig.wait_logged("another program has added nbd")
    assert rig.wait_identical()["kind"] == "union"


@pytest.mark.long
@pytest.mark.parametrize("release", ["", RELEASE], ids=["restart", "upgrade"])
def test_former_source_that_is_added_while_no_agent_runs_gets_full_resync(rig, release):
    rig.diverge()
    rig.restart_source([rig.source], release)
    rig.return_target("_add")
    rig.kill_driver(rig.source)
    re_add(rig, rig.find_leg())
    rig.restart_source([rig.source])
    assert rig.wait_identical()["kind"] == "full"


@pytest.mark.long
def test_replica_that_is_added_just_before_the_source_loses_power_ends_identical(rig):
    rig.diverge()
    rig.return_target("_add")
    re_add(rig, rig.find_leg())
    rig.power_cut(rig.source, everything)
    rig.lab.start(rig.source)
    rig.start_udev(rig.source)
    rig.start_driver(rig.source)
    rig.promote(rig.source, in_sync=(rig.source,))
    rig.wait_identical()


@pytest.mark.long
def test_replica_that_needs_full_resync_cannot_be_re_added(rig):
    rig.diverge()
    rig.control(rig.source, "full-resync", node=rig.target)
    rig.return_target("_add")
    rig.guest.run("mdadm", DEVICE, "--re-add", f"/dev/{rig.find_leg()}", check=False)
    assert not rig.is_member(rig.find_leg())
    rig.open_trap()
    assert rig.wait_identical()["kind"] == "full"


@pytest.mark.long
def test_agent_that_is_killed_before_it_records_its_attachment_causes_no_full_resync(rig):
    rig.diverge()
    rig.return_target("record")
    rig.restart_source([rig.source])
    rig.wait_logged("there is no record that the agent has added")
    assert rig.wait_identical()["kind"] == "union"


@pytest.mark.long
@pytest.mark.parametrize("release", ["", RELEASE], ids=["restart", "upgrade"])
def test_new_agent_continues_a_resync_and_keeps_a_replica_that_is_in_sync(rig, release):
    rig.diverge()
    rig.restart_source([rig.source], release)
    # md applies a rate limit only after the first MiBs of a resync.
    rig.guest.shell(f"dd if=/dev/urandom of={DEVICE} bs=1M count=20 seek=24 oflag=direct 2>&1")
    rig.control(rig.source, "throttle", bytes_per_s="200000")
    rig.call(rig.target, "stand_by")
    poll_until(
        lambda: "recover" in rig.guest.shell("cat /sys/block/md*/md/sync_action"), TIMEOUT_S, "copying"
    )
    rig.restart_source([rig.source])
    rig.wait_leg(rig.source, "copying")
    rig.control(rig.source, "throttle", bytes_per_s="0")
    assert rig.wait_identical()["kind"] == "union"
    assert ("was detached" in rig.drivers[rig.source].output) == bool(release)

    rig.restart_source(NODES, release)
    rig.wait_identical()
    rig.guest.shell("rm -r /run/kagemusha/mirror/.attached /run/udev/rules.d/*")
    rig.restart_source(NODES)
    assert rig.wait_identical() is None
    assert rig.requested_sets(rig.source) == [list(NODES)]
    assert "ID_FS_TYPE=kagemusha_replica" in rig.guest.shell("udevadm test /sys/block/vda 2>/dev/null")


@pytest.mark.long
def test_replica_that_an_operator_removes_and_re_adds_is_attached_again(rig):
    rig.restart_source(NODES)
    rig.wait_identical()
    rig.call(rig.source, "idle")
    take_out(rig)
    rig.write()
    re_add(rig, rig.find_leg())
    rig.restart_source([rig.source])
    rig.wait_logged("was detached")
    assert rig.wait_identical()["kind"] == "union"


@pytest.mark.long
def test_restored_copy_of_absent_replica_is_taken_out_of_the_array(rig):
    copy = f"dd if=/dev/{rig.find_leg()} of=/run/copy bs=1M iflag=direct status=none"
    loop = rig.guest.shell(f"modprobe loop; {copy}; losetup --find --show /run/copy").strip()[len("/dev/") :]
    rig.control(rig.source, "pause", node=rig.target)
    rig.wait_leg(rig.source, "paused")
    rig.write()
    assert not rig.announce(loop)
    rig.call(rig.source, "idle")
    re_add(rig, loop)
    rig.restart_source([rig.source])
    poll_until(lambda: not rig.is_member(loop), TIMEOUT_S, "the copy has left the array")
    rig.control(rig.source, "resume", node=rig.target)
    assert rig.wait_identical()["kind"] == "full"
    rig.guest.shell(f"losetup --detach /dev/{loop}; rm /run/copy")


@pytest.mark.long
def test_local_disk_that_an_operator_re_adds_stays_failed(rig):
    rig.call(rig.source, "idle")
    take_out(rig, is_local=True)
    re_add(rig, "vda")
    rig.restart_source([rig.target])
    poll_until(lambda: "has failed" in rig.call(rig.source, "quick_check")["why"], TIMEOUT_S, "it has failed")
    assert rig.requested_sets(rig.source) == [[rig.target]]
