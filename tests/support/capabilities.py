"""Probes for the privileges, programs and files that some tests need, so that these tests skip without them.

Declare the requirements of a test with `@needs(ROOT, program("haproxy"))`, and those of a module with
`pytestmark = needs(...)`. A fixture calls `require(...)`. Code that runs outside pytest calls `missing(...)`.

Being root proves little, because root in a container cannot mount or create namespaces. Each probe therefore
attempts the operation in a child process. It runs on first use, and at most once in each process.
"""

import importlib.util
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import cache, cached_property
from pathlib import Path

import pytest

_SBIN = ("/usr/local/sbin", "/usr/sbin", "/sbin")  # These directories are not in every user's PATH.
_PROJECT = Path(__file__).parents[2]
_NOBODY = 65534
_NETLINK_CONNECTOR = 11
_TIMEOUT_S = 120.0
_MOUNT = "mount -t tmpfs tmpfs /mnt"
# These operations are the ones from which tests.machines builds its machines and their network.
_BUILD_MACHINE = f"""
{_MOUNT}
mount -t sysfs sysfs /sys
ip link add probe type veth peer name peer
nft add table inet probe
"""


class Requirement:
    """A privilege, program or file that a test needs. It is true if this host provides it.

    `probe` returns "" on success, and otherwise the cause. It runs only if the prerequisites are met.
    """

    def __init__(self, description: str, probe: Callable[[], str], *prerequisites: Requirement) -> None:
        self._description, self._probe, self._prerequisites = description, probe, prerequisites

    @cached_property
    def reason(self) -> str:
        """Return the reason to skip a test that has this requirement, or "" if the requirement is met."""
        if unmet := missing(*self._prerequisites):
            return unmet
        cause = self._probe()
        return cause and f"needs {self._description} ({cause})"

    def __bool__(self) -> bool:
        return not self.reason


def missing(*requirements: Requirement) -> str:
    """Return the reason for the first requirement that is not met, or "" if all are met."""
    return next((requirement.reason for requirement in requirements if requirement.reason), "")


def require(*requirements: Requirement) -> None:
    """Skip the current test, or all tests that use the current fixture, unless all requirements are met."""
    __tracebackhide__ = True  # Report the caller as the location of the skip.
    if reason := missing(*requirements):
        pytest.skip(reason)


def needs(*requirements: Requirement) -> pytest.MarkDecorator:
    """Return a marker that skips a test, before its fixtures run, unless all requirements are met."""
    return pytest.mark.needs.with_args(*requirements)


def search_path() -> str:
    """Return PATH, extended by the directories of the system administration programs."""
    return os.pathsep.join(dict.fromkeys([*os.get_exec_path(), *_SBIN]))


@cache
def program(name: str) -> Requirement:
    """Return the requirement that the program `name` is installed."""
    return Requirement(
        f"the program {name}", lambda: "" if shutil.which(name, path=search_path()) else "not installed"
    )


@cache
def installed(path: str | Path) -> Requirement:
    """Return the requirement that a file or directory of a system package exists."""
    return Requirement(str(path), lambda: "" if Path(path).exists() else "not installed")


@cache
def module(name: str) -> Requirement:
    """Return the requirement that the top-level Python module `name` is installed."""
    return Requirement(
        f"the Python module {name}", lambda: "" if importlib.util.find_spec(name) else "not installed"
    )


def _attempt(*argv: str, user: int | None = None) -> str:
    """Run a command, and return "" if it succeeds, or else the first line of its error."""
    try:
        result = subprocess.run(
            argv,
            user=user,
            cwd="/",
            env={"PATH": search_path()},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if result.returncode == 0:
        return ""
    lines = result.stderr.strip().splitlines() or [f"{argv[0]} exited with code {result.returncode}"]
    return lines[-1] if lines[0].startswith("Traceback") else lines[0]


def _probe_root() -> str:
    return _attempt("true", user=_NOBODY) if os.geteuid() == 0 else "running as another user"


def _probe_namespaces() -> str:
    user = () if os.geteuid() == 0 else ("--user", "--map-root-user")
    kinds = ("--net", "--uts", "--ipc", "--mount", "--pid")
    return _attempt("unshare", *user, *kinds, "--fork", "--mount-proc", "sh", "-ec", _BUILD_MACHINE)


def _probe_user_namespaces() -> str:
    argv = ("unshare", "--user", "--map-root-user", "--mount", "sh", "-ec", _MOUNT)
    return _attempt(*argv, user=_NOBODY if os.geteuid() == 0 else None)


def cgroup_root() -> Path | None:
    """Return the mount point of the cgroup v2 hierarchy, or None if it is not mounted."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    return next((Path(mount[1]) for mount in mounts if mount[2] == "cgroup2"), None)


def _probe_cgroups() -> str:
    if (root := cgroup_root()) is None:
        return "not mounted"
    return "" if os.access(root / "cgroup.procs", os.W_OK) else f"{root} is read-only"


def _probe_not_a_node() -> str:
    state = Path("/var/lib/kagemusha/state.db")
    try:
        return f"{state} exists" if state.exists() else ""
    except PermissionError:
        return f"{state.parent} is not readable"


def _probe_connector() -> str:
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_CONNECTOR) as connector:
            connector.send(bytes(16))  # The kernel ignores this message, or refuses it in another namespace.
    except OSError as error:
        return str(error.strerror)
    return ""


NOT_A_NODE = Requirement("a host that is not a cluster node", _probe_not_a_node)
# Root that can switch users and give files away, as it can in an ordinary container.
ROOT = Requirement("root", _probe_root)
# Root that can also mount filesystems and create namespaces (CAP_SYS_ADMIN).
MOUNTS = Requirement(
    "the privilege to mount", lambda: _attempt("unshare", "--mount", "sh", "-ec", _MOUNT), ROOT
)
# Root that can let another user read every file, including a checkout in root's home directory.
READ_ANY_FILE = Requirement(
    "CAP_DAC_READ_SEARCH",
    lambda: _attempt("setpriv", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "true"),
    ROOT,
)
# The simulated machines of tests.machines, either as root or in a user namespace. The marker `cluster`
# implies this requirement. Add ROOT if a user namespace is not enough.
NAMESPACES = Requirement(
    "network namespaces",
    _probe_namespaces,
    *map(program, ("unshare", "nsenter", "ip", "nft", "kill", "perl", "hostname")),
)
USER_NAMESPACES = Requirement("unprivileged user namespaces", _probe_user_namespaces)
RAW_SOCKETS = Requirement(
    "raw sockets",
    lambda: _attempt(sys.executable, "-c", "from socket import *; socket(AF_INET, SOCK_RAW, IPPROTO_TCP)"),
)
# In a container, losetup can name a free device that has no node in /dev.
LOOP_DEVICES = Requirement("loop devices", lambda: _attempt("sh", "-c", 'test -b "$(losetup -f)"'), MOUNTS)
CGROUPS = Requirement("a writable cgroup v2 hierarchy", _probe_cgroups, ROOT)
PROCESS_EVENTS = Requirement(
    "the process connector of the initial network namespace", _probe_connector, MOUNTS
)
OCF_AGENTS = installed("/usr/lib/ocf/resource.d/heartbeat")
# The prerequisites of a private systemd instance, as in tests.systemd.
SYSTEMD = Requirement(
    "systemd",
    lambda: "" if Path("/lib/systemd/systemd").exists() else "not installed",
    *(MOUNTS, NAMESPACES, CGROUPS, program("dbus-daemon")),
)
# A git clone, which may be shallow. A test that needs the commit of a release is skipped when it raises
# `ReleaseNotFoundError`.
CLONE = Requirement(
    "a git clone",
    lambda: "" if (_PROJECT / ".git").exists() else "this source tree has no .git",
    program("git"),
)
