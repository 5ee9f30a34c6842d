"""The machines of `kage demo FILE`, which bubblewrap isolates from the host.

The isolation guards against mistakes. It is no boundary for hostile programs, because they have every
capability within the user namespace.

Invariants:
- All machines are in one user namespace, also for root, and in network namespaces without a link to the host.
- No machine can write to /proc/sysrq-trigger, to /sys or to a kernel setting other than those of its network,
  and none has a watchdog or a block device.
- All files of the machines are in the VPC's tmpfs, which the kernel frees with the last process.
"""

import os
import shlex
import site
import sys
import tempfile
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

import agent
from agent.mock.hosts.file_view import TMPFS, Mount, view_arguments
from agent.mock.hosts.machine import NAMESPACES, BaseMachine
from agent.system.demo_files import POWER_SWITCH
from agent.system.processes.programs import PATH

DIRECTORY = Path("/run/kage-demo")  # The demo's files, as the machines see them.
SHARED = DIRECTORY / ".shared"  # The part that all hosts can write to. No node's name starts with a dot.
ENTER_SCRIPT = "enter"
# Other variables could contain credentials, or connect an agent to systemd.
INHERITED = ("LANG", "LC_", "TZ", "LD_LIBRARY_PATH", "PYTHON")
_HOME = "/root"
_PERSISTENT = ("/home", _HOME, "/var/log", "/var/tmp")  # noqa: S108
_BUBBLEWRAP = (
    *("bwrap", "--unshare-net", "--unshare-uts", "--unshare-ipc", "--unshare-pid"),
    *("--as-pid-1", "--cap-add", "ALL", "--chdir", "/"),
)
# The kernel checks only the user ID for these files, so a user namespace does not keep root from them.
_PROTECT_KERNEL = """
set -e
mount -n -t sysfs -o ro sysfs /sys
mount -n --bind /proc/sys /proc/sys
mount -n --bind /proc/sys/net /proc/sys/net
mount -n -o remount,bind,ro /proc/sys
for name in sysrq-trigger acpi bus driver fs irq scsi; do
    [ ! -e /proc/$name ] || mount -n --bind -o ro /proc/$name /proc/$name
done
ip link set lo up
echo 0 >/proc/sys/net/ipv4/ip_forward
"""
# The kernel reaps the children of a parent that ignores SIGCHLD.
_VPC_INIT = f"{_PROTECT_KERNEL}echo ready; exec env --ignore-signal=CHLD cat >/dev/null"
# $0 is the power switch. Init prints the command that ends it.
_HOST_INIT = f"""{_PROTECT_KERNEL}
exec <>"$0"
echo ready
exec env --ignore-signal=CHLD grep --max-count=1 --line-regexp -e off -e reboot
"""


def find_installation() -> list[Path]:
    """Return the directories from which this installation's Python runs and imports."""
    places = (sys.prefix, sys.base_prefix, *sys.path, str(Path(agent.__file__).parents[1]))
    directories = [Path(place).absolute() for place in places if place]
    program = Path(sys.executable)
    # A version manager's link, such as uv's in ~/.local/bin, lies in neither prefix.
    while program.is_symlink():
        directories.append(program.parent)
        program = Path(os.path.normpath(program.parent.resolve() / program.readlink()))
    return [*directories, program.parent]


def find_search_path() -> list[Path]:
    """Return the directories of the user's PATH, or the virtual environments to which they belong."""
    directories = [Path(entry) for entry in os.get_exec_path() if entry.startswith("/")]
    return [path.parent if os.access(path.parent / "pyvenv.cfg", os.F_OK) else path for path in directories]


class _Sandbox(BaseMachine):
    """A machine on which the directories in `readable` are visible, wherever they lie on the host."""

    def __init__(self, name: str, logs: Path, readable: Collection[Path]) -> None:
        super().__init__(name, logs)
        self.readable = readable

    def nsenter_argv(self) -> list[str]:
        """Return the prefix that runs a command on this machine, without access to the user's terminal."""
        return ["setsid", *self.shell_argv()]

    def shell_argv(self) -> list[str]:
        """Return the prefix with which the user runs a command on this machine."""
        return ["nsenter", "--target", str(self._init_pid), "--user", "--preserve-credentials", *NAMESPACES]

    def _environment(self, extra: Mapping[str, str]) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if name.startswith(INHERITED)}
        return {**inherited, "PATH": PATH, "HOME": _HOME, "PYTHONUSERBASE": site.getuserbase(), **extra}

    def _open_init_log(self) -> IO[bytes]:
        return tempfile.TemporaryFile()


class Vpc(_Sandbox):
    """The outer machine, which runs the mock account and routes between the hosts."""

    def __init__(self, readable: Collection[Path]) -> None:
        super().__init__("vpc", DIRECTORY, readable)

    def _prepare_boot(self) -> list[str]:
        user = ("--unshare-user", "--uid", "0", "--gid", "0")
        view = view_arguments({Path("/tmp"): TMPFS, DIRECTORY: TMPFS}, self.readable, {})  # noqa: S108
        return ["setsid", *_BUBBLEWRAP, *user, *view, "sh", "-c", _VPC_INIT]

    def boot(self) -> None:
        """Power on, and create the shared directory."""
        super().boot()
        self.logs = self.path(str(DIRECTORY))
        self.path(str(SHARED)).mkdir()


class Host(_Sandbox):
    """A node or a client in a booted VPC. Its `directory`, homes, logs and mount points survive a power cut.

    `name` is a part of the names of network devices, so it must be short. `mount_points` maps each mount
    point to the directory that will be mounted there. `files` are further mounts.
    """

    def __init__(
        self,
        name: str,
        hostname: str,
        vpc: Vpc,
        *,
        mount_points: Mapping[Path, Path],
        files: Mapping[Path, Mount],
    ) -> None:
        self.directory = DIRECTORY / hostname
        super().__init__(name, vpc.path(str(self.directory)), vpc.readable)
        self.hostname = hostname
        self._vpc = vpc
        self._mount_points = mount_points
        self._files = files
        self.logs.mkdir()
        os.mkfifo(self.logs / POWER_SWITCH, 0o600)

    @property
    def wants_reboot(self) -> bool:
        """Return whether the host has gone down because of the command `reboot`. Call this once."""
        assert self._wrapper is not None
        assert self._wrapper.stdout is not None
        return self._wrapper.stdout.read() == b"reboot\n"

    @property
    def is_alive(self) -> bool:
        """Return whether init still runs. Unlike `on`, this is false while the kernel ends the processes."""
        return self.path("/").exists()

    def boot(self) -> None:
        """Power on, and write the script `enter`, which runs a shell or a command on the host."""
        super().boot()
        clean = ["env", "-i", f"--chdir={Path.cwd()}", *map("=".join, self._environment({}).items())]
        script = (
            f'[ $# != 0 ] || set -- sh\nexec {shlex.join([*self.shell_argv(), *clean])} TERM="$TERM" "$@"\n'
        )
        (self.logs / ENTER_SCRIPT).write_text(script)

    def power_off(self) -> None:
        """Cut the power, and delete the script `enter`, because another process may get the PID in it."""
        with suppress(OSError):  # The script, or the whole VPC, may be gone already.
            (self.logs / ENTER_SCRIPT).unlink()
        super().power_off()

    def _prepare_boot(self) -> list[str]:
        own: dict[Path, Mount] = {Path("/tmp"): TMPFS, **self._files}  # noqa: S108
        homes = [home for home in (Path(os.path.expanduser("~")),) if home.is_dir() and home.name]  # noqa: PTH111
        for number, path in enumerate((*map(Path, _PERSISTENT), *homes, *self._mount_points)):
            (self.logs / f"disk/{number}").mkdir(parents=True, exist_ok=True)
            own[path] = ("--bind", f"{self.directory}/disk/{number}")
        own |= {path: ("--bind", str(path)) for path in (self.directory, SHARED)}
        view = view_arguments(own, self.readable, self._mount_points)
        init = ("sh", "-c", _HOST_INIT, str(self.directory / POWER_SWITCH))
        hostname = ("--hostname", self.hostname.lstrip("."))
        links = ("--symlink", f"{self.directory}/run", "/run/kagemusha", "--dir", "/run/lock")
        return [*self._vpc.nsenter_argv(), *_BUBBLEWRAP, *hostname, *view, *links, *init]
