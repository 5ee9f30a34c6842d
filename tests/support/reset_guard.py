"""Prevents tests from resetting the host that they run on.

A node self-fences by writing to /proc/sysrq-trigger, or by no longer feeding its watchdog device. Both act on
the kernel, which test nodes share with the host. Only the virtual machines of tests/lab have their own.

Invariants:
- /dev/null is bind-mounted over these files for pytest and all its descendants (`cover`), and in each
  namespace-based test host, which has its own /proc (`COVER`). Guardians and their commands inherit the
  mounts.
- An agent starts only after `require` has verified that the files are covered, and that the configuration has
  no watchdog and has a test-specific self-fence command. To run that check inside a namespace-based test
  host, execute `PROGRAM` with the path of a cluster.toml.
"""

import ctypes
import os
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

RESET_FILES = ("/proc/sysrq-trigger", "/proc/sys/kernel/sysrq", "/dev/watchdog*")
PROGRAM = (sys.executable, "-I", "-S", str(Path(__file__).resolve()))
_CLONE_NEWNS = 0x00020000  # linux/sched.h


class HostResetRiskError(Exception):
    """Raised if a test node would be able to reset the host."""


def cover_script(switches: Sequence[str]) -> str:
    """Return a shell script that bind-mounts /dev/null over the given files. It needs the right to mount."""
    return f"""
for each in {" ".join(switches)}; do
    [ ! -e "$each" ] || mount --bind /dev/null "$each"
done
"""


COVER = cover_script(RESET_FILES)


def exposed(switches: Sequence[str]) -> list[str]:
    """Return the files that match the glob patterns, are not covered, and are writable by this process."""
    found = [path for pattern in switches for path in Path("/").glob(pattern.removeprefix("/"))]
    return [str(path) for path in found if not path.samefile("/dev/null") and os.access(path, os.W_OK)]


def cover(switches: Sequence[str] = RESET_FILES) -> None:
    """Cover the reset files with /dev/null in a new mount namespace, for this thread and its future children.

    Raise HostResetRiskError if a file remains exposed, for example because mounting is not permitted.
    """
    if exposed(switches) and ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0:
        # With slave propagation, the host's mounts stay visible, but the bind mounts do not reach the host.
        subprocess.run(
            ["sh", "-ec", f"mount --make-rslave /\n{cover_script(switches)}"], check=True, timeout=20
        )
    if left := exposed(switches):
        raise HostResetRiskError(
            f"tests could reset this machine by {', '.join(left)}: run them as another user"
        )


def require(config: Path) -> None:
    """Raise HostResetRiskError if an agent started with this cluster.toml could reset the host."""
    if config.exists():  # An agent does not start without the file.
        document = tomllib.loads(config.read_text())
        require_safe_settings(document.get("self_fence", {}).get("command"), document.get("watchdog"))


def require_safe_settings(command: Sequence[str] | None, watchdog: object) -> None:
    """Raise HostResetRiskError if an agent with these settings could reset the host.

    `command` is the `[self_fence] command` of the configuration, and `watchdog` is its `[watchdog]` table.
    """
    if left := exposed(RESET_FILES):
        raise HostResetRiskError(f"no agent is started where it could use {', '.join(left)}: cover them")
    if not command:
        raise HostResetRiskError(
            "no agent is started without a [self_fence] command that ends the test's node alone"
        )
    if watchdog is not None:
        raise HostResetRiskError("no agent is started with a [watchdog]: the device is the whole machine's")


if __name__ == "__main__":
    try:
        require(Path(sys.argv[1]))
    except HostResetRiskError as error:
        sys.exit(str(error))
