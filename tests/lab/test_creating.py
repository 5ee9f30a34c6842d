"""Test of a mirror whose creation is interrupted by a power cut."""

from __future__ import annotations

import pytest

from tests.lab.disk import everything
from tests.lab.guest import look_until
from tests.lab.lab import QUICK, VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import NODES, SOURCE
from tests.lab.writes import LIMIT_S, MOUNT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

# Replaces mkfs with a script that hangs. The script is in the guest's tmpfs root, so a power cut removes it.
ENDLESS_MKFS = """
mkdir -p /usr/local/sbin
printf '#!/bin/sh\\ntouch /run/mkfs-runs\\nexec sleep 900\\n' >/usr/local/sbin/mkfs.ext4
chmod +x /usr/local/sbin/mkfs.ext4
"""


@pytest.mark.usefixtures("built")
def test_create_after_power_cut_in_mkfs_requires_overwrite_option() -> None:
    with VmLab((SOURCE,), disk_mb=16, kind=QUICK) as lab:
        lab.start()
        mirror, guest = MirrorLab(lab), lab.guests[SOURCE]
        mirror.nodes = NODES
        guest.shell(ENDLESS_MKFS)
        mirror.start_hands(SOURCE)
        mirror.control(SOURCE, "create", mkfs="ext4")
        look_until(lambda: "mkfs-runs" in guest.run("ls", "/run"), LIMIT_S, "mkfs runs")
        mirror.power_cut(SOURCE, everything)
        before = lab.disk(SOURCE).read_bytes()
        mirror.start(SOURCE)
        mirror.wait_serving(SOURCE)

        refusal = mirror.refused_job(SOURCE, "create", mkfs="ext4")
        assert "if its creation was interrupted, or it is of no use, add --overwrite" in refusal
        assert lab.disk(SOURCE).read_bytes() == before

        mirror.control(SOURCE, "create", mkfs="ext4", overwrite="yes")
        assert (job := mirror.job(SOURCE))["state"] == "done", job
        mirror.promote(SOURCE, in_sync=(SOURCE,))
        guest.run("mount", "/dev/md/dir1", MOUNT)
