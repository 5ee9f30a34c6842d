"""Keeps the agents of the tests from measuring their host's disks, which may be nearly full."""

import os
import tempfile
from functools import cache

from agent.health.space.gauge import BORROWED_DEVICES
from recovery_kits.filesystem.mounts import read_mounts


@cache
def variables() -> dict[str, str]:
    """Return the environment variable that names the devices which hold the files of the tests."""
    paths = [os.path.realpath(path) for path in (__file__, tempfile.gettempdir(), "/var/tmp", "/dev/shm")]
    devices = {mount.device_number for mount in read_mounts() if any(map(mount.covers, paths))}
    return {BORROWED_DEVICES: " ".join(sorted(devices))}
