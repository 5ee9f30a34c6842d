"""A disposable root filesystem for installing packages: a Debian system with a temporary overlay.

The lower layer is the host's root filesystem or a given image. The overlay (overlayfs on a tmpfs) exists only
in the namespaces of a `Machine`, so the host does not see it, and all processes in it stop with that machine.
systemd does not run in it, but a fake `systemctl` can record its calls.
"""

from pathlib import Path

from tests.machines.machine import Machine
from tests.machines.managed_environment import ManagedEnvironment

TIMEOUT_S = 240.0
# Arguments: $1 is an empty directory; $2 is an image file, a directory, or "" for the host's root filesystem.
MOUNT_OVERLAY_SCRIPT = """
mount -t tmpfs tmpfs "$1"
mkdir "$1/image" "$1/upper" "$1/work" "$1/root"
below=${2:-/}
[ -d "$below" ] || { below=$1/image; mount -o loop,ro "$2" "$below"; }
mount -t overlay overlay -o "lowerdir=$below,upperdir=$1/upper,workdir=$1/work" "$1/root"
mount --rbind /proc "$1/root/proc" # with what covers it
rm -f "$1/root/var/lib/man-db/auto-update" # else each install indexes all manual pages of the host
for each in dev run tmp; do mount -t tmpfs tmpfs "$1/root/$each"; done
for each in null zero full random urandom tty; do
    touch "$1/root/dev/$each"
    mount --bind "/dev/$each" "$1/root/dev/$each"
done
"""
SYSTEMCTL = """\
#!/bin/sh
echo "$@" >>/tmp/systemctl.log
[ "$1" != is-active ] || cat /tmp/is-active
"""


class ScratchRoot(ManagedEnvironment):
    """A context manager that provides a disposable root filesystem, in which `run` executes shell scripts."""

    def __init__(self, place: Path, image: Path | None = None) -> None:
        self._place, self._image = place / "layer", image
        self.machine = Machine("db-01", place / "logs")

    def _build(self) -> None:
        self.machine.boot()
        self._place.mkdir()
        self.machine.run("sh", "-ec", MOUNT_OVERLAY_SCRIPT, "sh", str(self._place), str(self._image or ""))

    def close(self) -> None:
        """Stop all processes in the root and discard all writes."""
        self.machine.power_off()

    def run(self, script: str, *arguments: str) -> str:
        """Run `script` in the root and return its stdout and stderr combined. Raise `CommandFailed` if it
        fails.
        """
        inside = ("chroot", str(self._place / "root"), "sh", "-ec", f"exec 2>&1\n{script}", "sh", *arguments)
        return self.machine.run(*inside, env={"HOME": "/root", "LANG": "C.UTF-8"}, timeout_s=TIMEOUT_S)

    def copy_in(self, source: Path) -> str:
        """Copy a file into the root's /tmp, and return its path inside the root."""
        self.machine.run("cp", str(source), str(self._place / "root/tmp"))
        return f"/tmp/{source.name}"

    def bind_read_only(self, folder: Path) -> None:
        """Bind-mount a directory of the host read-only at the same path inside the root."""
        target = f"{self._place}/root{folder}"
        self.machine.run("sh", "-ec", 'mkdir -p "$2"; mount -o bind,ro "$1" "$2"', "sh", str(folder), target)

    def fake_systemd(self, agent_state: str) -> None:
        """Install a fake `systemctl` that records its calls and reports the agent as "active" or
        "inactive".
        """
        self.run(
            "mkdir -p /run/systemd/system; rm -f /tmp/systemctl.log; echo $1 >/tmp/is-active;"
            'rm -f /usr/bin/systemctl; printf %s "$2" >/usr/bin/systemctl; chmod 755 /usr/bin/systemctl',
            agent_state,
            SYSTEMCTL,
        )

    def systemctl_calls(self) -> list[str]:
        """Return the arguments of each `systemctl` call since `fake_systemd`."""
        return self.run("cat /tmp/systemctl.log 2>/dev/null || true").splitlines()
