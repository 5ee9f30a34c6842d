"""Test of a mirror whose creation is interrupted by a power cut."""

import pytest

from tests.lab.disk import everything
from tests.lab.guest import poll_until
from tests.lab.lab import DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import NODES, SOURCE
from tests.lab.writes import MOUNT, TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

# Replaces mkfs with a script that hangs. The script is in the guest's tmpfs root, so a power cut removes it.
ENDLESS_MKFS = """
mkdir -p /usr/local/sbin
printf '#!/bin/sh\\ntouch /run/mkfs-runs\\nexec sleep 900\\n' >/usr/local/sbin/mkfs.ext4
chmod +x /usr/local/sbin/mkfs.ext4
"""


@pytest.mark.usefixtures("built")
def test_create_after_power_cut_in_mkfs_requires_overwrite_option() -> None:
    with VmLab((SOURCE,), disk_mb=16, kind=DEFAULT_GUEST) as lab:
        lab.start()
        mirror, guest = MirrorLab(lab), lab.guests[SOURCE]
        mirror.nodes = NODES
        guest.shell(ENDLESS_MKFS)
        mirror.start_driver(SOURCE)
        mirror.control(SOURCE, "create", mkfs="ext4")
        poll_until(lambda: "mkfs-runs" in guest.run("ls", "/run"), TIMEOUT_S, "mkfs runs")
        mirror.power_cut(SOURCE, everything)
        before = lab.disk(SOURCE).read_bytes()
        mirror.start(SOURCE)
        mirror.wait_serving(SOURCE)

        refusal = mirror.expect_job_error(SOURCE, "create", mkfs="ext4")
        assert "If its creation was interrupted or its data is not needed, add --overwrite" in refusal
        assert lab.disk(SOURCE).read_bytes() == before

        mirror.control(SOURCE, "create", mkfs="ext4", overwrite="yes")
        assert (job := mirror.wait_job(SOURCE))["state"] == "done", job
        mirror.promote(SOURCE, in_sync=(SOURCE,))
        guest.run("mount", "/dev/md/dir1", MOUNT)
