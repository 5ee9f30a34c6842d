"""Choose the guests' User-Mode Linux, as a step of `make lab`.

The newest kernel halves the cost of a guest. It comes from Debian's testing suite, where it can change or
disappear at any time, so it is chosen only after a trial on this host. The fallback is the host's Linux 6.1.
"""

import subprocess
import sys

from tests.lab import image, kernels
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.guest import GuestPanicError
from tests.lab.lab import VmLab
from tests.lab.uml import UmlGuest
from tests.machines.machine import CommandFailedError, WaitTimeoutError

# The write of zeros needs a workaround in uml_preload.c, which depends on the kernel's memory layout.
TRIAL = """
modprobe --all raid1 nbd xfs nfsd softdog
mdadm --build /dev/md0 --level 1 --raid-devices 2 /dev/vda missing
blkdiscard --zeroout --length 1M /dev/md0
"""
# A package with an unexpected layout causes an OSError or a ValueError, and a missing mirror an IndexError.
_HOST_ERRORS = (subprocess.SubprocessError, OSError, ValueError, IndexError)
_GUEST_ERRORS = (GuestPanicError, GuestUnresponsiveError, CommandFailedError, WaitTimeoutError)


def find_obstacle(suite: str) -> str:
    """Fetch and boot a suite's User-Mode Linux. Return the reason why guests cannot use it, or ""."""
    try:
        kernels.prepare_uml(suite)
    except _HOST_ERRORS as error:
        return f"cannot be fetched: {error}"
    with VmLab(("db-01",), kind=UmlGuest) as lab:
        guest = lab.guests["db-01"]
        guest.suite = suite
        try:
            lab.start()
            guest.shell(TRIAL)
        except (*_HOST_ERRORS, *_GUEST_ERRORS) as error:
            return f"has failed its trial boot: {error}"
    return ""


def choose() -> None:
    """Record the suite that guests use by default, and print the version of their kernel."""
    suite = kernels.NEWEST_SUITE
    if obstacle := find_obstacle(suite):
        print(f"lab: the User-Mode Linux of Debian {suite} {obstacle}", file=sys.stderr)
        print("lab: falling back to the host's kernel package, which is half as fast", file=sys.stderr)
        suite = kernels.STABLE_SUITE
    kernels.write_default_suite(suite)
    print(f"lab: guests boot User-Mode Linux {kernels.prepare_uml(suite).release} by default")


if __name__ == "__main__":
    image.build_if_possible(image.unsupported_reason(), choose)
