"""A container that runs systemd as PID 1 on an overlay of the host's root filesystem.

Writes are discarded at shutdown, except those to /mnt/disk, unless the container has a `root_disk`. The units
that are enabled on the host do not start.
The container stops with its `Machine`, and `SystemdContainer.close` removes its control groups.
Settings that the kernel enforces, such as `MemoryMin=`, are not tested with it.
"""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.machines.machine import PROJECT, Machine, Process, wait_until
from tests.support import host_disks
from tests.support.capabilities import cgroup_root
from tests.support.reset_guard import COVER
from tests.systemd.generators import mask_generators

TIMEOUT_S = 240.0  # Generous, because steps that take seconds are much slower on a busy host.
_ENVIRONMENT = " ".join(f'\\"{name}={value}\\"' for name, value in host_disks.variables().items())
# Arguments: $1 is the name of the control group, $2 the directory to overlay on the root filesystem, and $3 a
# directory that must stay visible even if it is under /tmp, which is replaced. $4 is the root disk, or "".
_BOOT = f"""
mkdir -p /mnt/cg /mnt/box
mount -t cgroup2 cgroup2 /mnt/cg
mkdir "/mnt/cg/$1"
echo $$ >"/mnt/cg/$1/cgroup.procs"
exec unshare --cgroup --mount --pid --fork --kill-child --mount-proc bash -euc '
if [ "$2" ]; then mount --bind "$2" /mnt/box; else mount -t tmpfs tmpfs /mnt/box; fi
mkdir -p /mnt/box/work /mnt/box/new
test -e /mnt/box/booted || cp -a "$0" /mnt/box/upper
layers=lowerdir=/,upperdir=/mnt/box/upper,workdir=/mnt/box/work
mount -t overlay -o "$layers${{2:+,redirect_dir=on}}" overlay /mnt/box/new # allows renaming a directory
cd /mnt/box/new
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
for each in null zero full random urandom tty; do touch dev/$each; mount --bind /dev/$each dev/$each; done
mkdir dev/shm dev/pts; ln -s /proc/self/fd dev/fd; ln -s pts/ptmx dev/ptmx
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts # units with PrivateDevices= need it
for each in run mnt tmp var/tmp; do mount -t tmpfs tmpfs $each; done
{mask_generators("run")}
mkdir -p run/systemd/system.conf.d
printf "%s\\n" "[Manager]" "DefaultEnvironment={_ENVIRONMENT}" >run/systemd/system.conf.d/disks.conf
test -e ".$1" || {{ mkdir -p ".$1"; mount --bind "$1" ".$1"; }}
test -e /mnt/box/booted || rm -rf etc/systemd/system/*.wants
cat proc/sys/kernel/random/uuid >/mnt/box/booted
test -z "$2" || mount --bind /mnt/box/booted proc/sys/kernel/random/boot_id
rm -f var/lib/man-db/auto-update # else each install indexes all manual pages of the host
mkdir mnt/disk mnt/old
mount --bind /mnt/disk mnt/disk
pivot_root . mnt/old
cd /
umount -l /mnt/old
{COVER}
exec env -i container=lab PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --log-target=console
' "$2" "$3" "$4"
"""


class SystemdContainer:
    """A systemd container on `machine`, which is off until `boot`. `tree` is overlaid on the host's files."""

    def __init__(self, machine: Machine, tree: Path, root_disk: str = "") -> None:
        """Configure the container. The machine's directory `root_disk` keeps its writes across boots."""
        self.machine, self._tree, self._root_disk = machine, tree, root_disk
        self._group = f"kage-{os.getpid()}-{machine.name}"
        self._process: Process | None = None

    @property
    def is_running(self) -> bool:
        """Return whether the container's systemd is running."""
        return self._process is not None and self._process.running

    @property
    def init_pid(self) -> int:
        """Return the host PID of the container's systemd."""
        assert self._process
        pid = self._process.nsenter_pid
        for _ in ("unshare", "systemd"):
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        return pid

    def boot(self) -> None:
        """Start systemd and wait until its state is "running" or "degraded"."""
        assert not self.is_running, f"{self.machine.name} is on"
        self._remove_cgroups()
        argv = ("bash", "-euc", _BOOT, "boot", self._group, str(self._tree), str(PROJECT), self._root_disk)
        self._process = self.machine.spawn(*argv, log=f"{self.machine.name}.systemd.log")
        wait_until(self._is_up, TIMEOUT_S, f"{self.machine.name}: systemd is up", 0.2)

    def run(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        timeout_s: float = TIMEOUT_S,
        check: bool = True,
    ) -> str:
        """Run a command in the container and return its stdout. Raise `CalledProcessError` if `check` is set
        and the command fails.
        """
        done = subprocess.run(
            ["nsenter", f"--target={self.init_pid}", "--all", "--wd=/", *argv],
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8", **(env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        if check and done.returncode:
            error = subprocess.CalledProcessError(done.returncode, done.args, done.stdout, done.stderr)
            error.add_note(done.stderr)
            raise error
        return done.stdout.strip()

    def unit_property(self, unit: str, name: str) -> str:
        """Return the value of the property `name` of a systemd unit."""
        return self.run("systemctl", "show", f"--property={name}", "--value", unit)

    def path(self, inside: str) -> Path:
        """Return the host path of the container's file `inside`."""
        return Path(f"/proc/{self.init_pid}/root{inside}")

    def shut_down(self, verb: str) -> None:
        """Run `systemctl poweroff` or `systemctl reboot`, and wait until the container has stopped."""
        self.run("systemctl", "--no-block", verb)
        wait_until(lambda: not self.is_running, TIMEOUT_S, f"{self.machine.name} is off", 0.1)

    def close(self) -> None:
        """Remove the container's control groups. Its `Machine` must be powered off first."""
        self._remove_cgroups()

    def _is_up(self) -> bool:
        if not self.is_running:
            raise AssertionError(f"{self.machine.name}: systemd ended")
        try:
            return self.run("systemctl", "is-system-running", check=False) in {"running", "degraded"}
        except IndexError, FileNotFoundError, ProcessLookupError:
            return False  # The container's processes have not started yet.

    def _remove_cgroups(self) -> None:
        place = cgroup_root()
        assert place is not None
        for folder, _, _ in os.walk(place / self._group, topdown=False):
            Path(folder).rmdir()
