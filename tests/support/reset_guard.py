"""No test can reset the machine that it runs on.

A node that has to end itself writes to /proc/sysrq-trigger, or feeds its watchdog device no more. Both are
the kernel's, which a test's nodes share with the machine that the tests run on; only virtual machines
(tests/lab) have one of their own. So:
- /dev/null covers these files for pytest and all that it starts (`cover`), and in each machine of
  namespaces, which has a /proc of its own (`COVER`). Guardians and what they execute inherit that;
- an agent is started only after `require` has found them covered, and a command of the test's that ends
  its node. `PROGRAM` with the path of a cluster.toml is the same on a machine of namespaces.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

SWITCHES = ("/proc/sysrq-trigger", "/proc/sys/kernel/sysrq", "/dev/watchdog*")
PROGRAM = (sys.executable, "-I", "-S", str(Path(__file__).resolve()))
_CLONE_NEWNS = 0x00020000  # linux/sched.h


class CouldReset(Exception):
    """A test's node could reset this machine."""


def covering(switches: Sequence[str]) -> str:
    """Lines for a shell that may mount."""
    return f"""
for each in {" ".join(switches)}; do
    [ ! -e "$each" ] || mount --bind /dev/null "$each"
done
"""


COVER = covering(SWITCHES)


def exposed(switches: Sequence[str]) -> list[str]:
    """Those that this process could use."""
    found = [path for each in switches for path in Path("/").glob(each.removeprefix("/"))]
    return [str(path) for path in found if not path.samefile("/dev/null") and os.access(path, os.W_OK)]


def cover(switches: Sequence[str] = SWITCHES) -> None:
    """Take them from this thread and all that it starts from now on, by a mount namespace of its own.

    Raises CouldReset where that isn't permitted.
    """
    if exposed(switches) and ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0:
        # A slave: the machine's mounts are seen here, and those made here aren't seen there.
        subprocess.run(["sh", "-ec", f"mount --make-rslave /\n{covering(switches)}"], check=True, timeout=20)
    if left := exposed(switches):
        raise CouldReset(f"tests could reset this machine by {', '.join(left)}: run them as another user")


def require(config: Path) -> None:
    """Raise CouldReset unless an agent started here with this cluster.toml can't reset this machine."""
    if config.exists():  # else none starts
        document = tomllib.loads(config.read_text())
        require_of(document.get("self_fence", {}).get("command"), document.get("watchdog"))


def require_of(command: Sequence[str] | None, watchdog: object) -> None:
    """The same, for `[self_fence] command` and `[watchdog]`."""
    if left := exposed(SWITCHES):
        raise CouldReset(f"no agent is started where it could use {', '.join(left)}: cover them")
    if not command:
        raise CouldReset("no agent is started without a [self_fence] command that ends the test's node alone")
    if watchdog is not None:
        raise CouldReset("no agent is started with a [watchdog]: the device is the whole machine's")


if __name__ == "__main__":
    try:
        require(Path(sys.argv[1]))
    except CouldReset as error:
        sys.exit(str(error))
