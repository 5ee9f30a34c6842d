"""The test in CI that boots the kernel of EC2 instances. Its emulation is too slow for more than one node."""

import pytest

from tests.lab.guest import Guest
from tests.lab.lab import VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import NODES, SOURCE, TARGET
from tests.lab.uml import UmlGuest
from tests.lab.writes import MOUNT
from tests.support.logs import LOGS, tails

pytestmark = pytest.mark.cluster


class EmulatedSourceLab(VmLab):
    """Two guests, of which only the mirror's source is emulated."""

    def _guest(self, name):
        kind = Guest if name == SOURCE else UmlGuest
        return kind(name, self.vpc, self.directory, self._disk_mb)


@pytest.fixture
def guests(built, request):
    with EmulatedSourceLab(disk_mb=24) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        yield lab


def test_file_written_on_ec2_kernel_is_on_the_standby_after_power_cut(guests):
    source = guests.guests[SOURCE]
    assert "-cloud-amd64" in source.run("uname", "-r")
    mirror = MirrorLab(guests)
    mirror.dead_after_ms = 30_000  # The emulated guest is slow.
    mirror.set_up()
    mirror.wait_requested_set(SOURCE, NODES)
    source.shell(f"echo kept >{MOUNT}/file; sync {MOUNT}/file")
    guests.power_cut(SOURCE)
    mirror.promote(TARGET, in_sync=NODES)
    assert guests.guests[TARGET].shell(f"mount /dev/md/dir1 {MOUNT}; cat {MOUNT}/file") == "kept\n"
