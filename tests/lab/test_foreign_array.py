"""Tests that the kit tells an agent's array from one that another program has started, on real kernels."""

import pytest

from tests.lab.lab import STABLE_GUEST
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import BOTH, NODES, SOURCE, TARGET
from tests.lab.uml import UmlGuest
from tests.lab.writes import MOUNT

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

ASSEMBLE = "MDADM_NO_UDEV=1 mdadm --assemble --run --config=none /dev/md/dir1 /dev/vda"


@pytest.fixture(scope="module", params=[STABLE_GUEST, UmlGuest], ids=["6.1", "newest"])
def guest_kind(request):
    return request.param


def restart_agent(mirror: MirrorLab) -> None:
    mirror.kill_driver(SOURCE)
    mirror.start_driver(SOURCE)


@pytest.mark.parametrize("is_mounted", [False, True], ids=["unused", "mounted"])
def test_array_of_another_program_needs_the_agreement_once(calm: MirrorLab, is_mounted: bool) -> None:
    source = calm.lab.guests[SOURCE]
    source.run("umount", MOUNT)
    calm.call(SOURCE, "idle")
    calm.call(SOURCE, "remove")
    source.shell(ASSEMBLE)
    if is_mounted:
        source.run("mount", "/dev/md/dir1", MOUNT)
    restart_agent(calm)
    assert "was started by another program" in calm.call(SOURCE, "quick_check")["why"]

    calm.call(SOURCE, "voters", in_sync=NODES)
    calm.call(SOURCE, "restore")
    assert calm.requested_sets(SOURCE) == [[SOURCE]]

    # The array has no remote leg yet, and the next agent must still adopt it.
    restart_agent(calm)
    assert calm.call(SOURCE, "quick_check")["why"] == ""
    calm.call(SOURCE, "voters", in_sync=(SOURCE,))
    calm.call(SOURCE, "restore")
    assert calm.requested_sets(SOURCE) == []

    if not is_mounted:
        source.run("mount", "/dev/md/dir1", MOUNT)
    source.shell(f"dd if=/dev/urandom of={MOUNT}/alone bs=1M count=2 conv=fsync 2>&1")
    calm.call(SOURCE, "attend")
    calm.wait_leg(SOURCE, "in-sync", node=TARGET)
    calm.wait_requested_set(SOURCE, BOTH)
