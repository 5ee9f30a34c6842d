"""Debian 12 on disk images of their own, for guests of `uml.py`: build/lab/NAME.img.

`python -m tests.lab.debian [NAME]` makes one by mmdebstrap from Debian's mirror; again only when this file or
the lab's hands changed. BARE (`make lab`) holds what a fresh machine has that its owner reaches by ssh, and
Python; beyond that only the lab's hands, as a unit. Its name and networks are given to it at each boot, as a
cloud gives them. DATABASE (`make test-long`) has further packages, since guests reach no mirror of Debian's.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.lab import image, uml

PACKAGES = ("systemd-sysv", "dbus", "iproute2", "openssh-server", "openssh-client", "python3")
PROGRAMS = ("mmdebstrap", "debugfs")
HANDS = Path(__file__).with_name("inside.py")
UNIT = f"""[Service]
ExecStart=/usr/bin/python3 -I -S -B /usr/local/lib/inside.py {uml.LINE}
Restart=always
[Install]
WantedBy=multi-user.target
"""
# A login from one node to the other, as root; $1 is the tree. Without what takes long to start and nobody
# needs here.
PREPARE = """
echo 127.0.0.1 localhost >"$1/etc/hosts"
mkdir -p -m 700 "$1/root/.ssh"
chroot "$1" ssh-keygen -q -t ed25519 -N "" -f /root/.ssh/id_ed25519
cp "$1/root/.ssh/id_ed25519.pub" "$1/root/.ssh/authorized_keys"
echo "StrictHostKeyChecking accept-new" >"$1/root/.ssh/config"
systemctl --root="$1" --quiet enable lab
systemctl --root="$1" --quiet mask serial-getty@ttyS0 e2scrub_reap systemd-logind getty@tty0 getty@tty1
"""
# With udev, which would give the network cards other names, and its kernel's modules.
PREPARE_DATABASE = f"""
ln -s /dev/null "$1/etc/systemd/network/99-default.link"
mkdir -p "$1/etc/systemd/system.conf.d"
rm -rf "$1/usr/lib/modules"
cp -r {image.UML_MODULES} "$1/usr/lib"
chroot "$1" depmod "$(ls {image.UML_MODULES})"
"""


@dataclass(frozen=True)
class Root:
    """One image, and what makes it."""

    name: str
    size_mb: int  # sparse; half of it is used at most
    packages: tuple[str, ...] = ()
    prepare: str = ""

    @property
    def image(self) -> Path:
        """Where it lies; nobody writes to it."""
        return image.BUILD / f"{self.name}.img"

    def require(self) -> None:
        """Return if guests with this root can be started here; raises image.NotBuilt."""
        image.require()
        if why := why_not():
            raise image.NotBuilt(why)
        if not self._is_fresh():
            raise image.NotBuilt(f"run `make lab` and `python -m tests.lab.debian {self.name}`")

    def build(self) -> None:
        """Make it, unless it is there; one at a time."""
        with image.building():
            if self._is_fresh():
                return
            tree = image.BUILD / self.name
            shutil.rmtree(tree, ignore_errors=True)
            self._install(tree)
            self.image.unlink(missing_ok=True)
            _run("mke2fs", "-q", "-t", "ext4", "-d", str(tree), str(self.image), f"{self.size_mb}M")
            shutil.rmtree(tree)
            self._stamp.write_text(self._wanted())

    def _install(self, tree: Path) -> None:
        packages = ",".join((*PACKAGES, *self.packages))
        options = ("--mode=root", "--variant=minbase", f"--include={packages}", "--quiet")
        left_out = ("/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/man/*")
        slim = (f"--dpkgopt=path-exclude={each}" for each in left_out)
        # In a mount namespace of its own: what it mounts in the tree is gone with it, also when it is killed.
        _run("unshare", "--mount", "mmdebstrap", *options, *slim, "bookworm", str(tree))
        shutil.copyfile(HANDS, tree / "usr/local/lib/inside.py")
        (tree / "etc/systemd/system/lab.service").write_text(UNIT)
        _run("sh", "-euc", PREPARE + self.prepare, "prepare", str(tree))

    def _is_fresh(self) -> bool:
        return self._stamp.exists() and self._stamp.read_text() == self._wanted()

    def _wanted(self) -> str:
        kernel = image.UML.read_bytes() if self.prepare else b""  # whose modules it has
        return hashlib.sha256(Path(__file__).read_bytes() + HANDS.read_bytes() + kernel).hexdigest()

    @property
    def _stamp(self) -> Path:
        return image.BUILD / f"{self.name}.built"


BARE = Root("debian", 1024)
# What examples/postgresql has people install, and what an instance of Debian's has already.
DATABASE = Root(
    "database",
    2048,
    ("initramfs-tools", "kmod", "mdadm", "postgresql", "procps", "udev", "xfsprogs"),
    PREPARE_DATABASE,
)
ROOTS = {each.name: each for each in (BARE, DATABASE)}


def why_not() -> str:
    """Why they can't be built here; "" if they can."""
    missing = [each for each in PROGRAMS if not shutil.which(each)]
    return f"a bare Debian needs {', '.join(missing)}: run requirements/bootstrap.sh" if missing else ""


def put(root: Path, files: dict[str, Path]) -> None:
    """Copy files into an image that nobody uses: path in it -> file; their folders are there."""
    commands = "".join(f"write {source} {path}\n" for path, source in files.items())
    argv = ("debugfs", "-w", "-f", "-", str(root))
    done = subprocess.run(argv, input=commands, capture_output=True, text=True, timeout=120, check=True)
    said = done.stderr.splitlines()[1:]  # its version comes first
    assert not said, said


def _run(*argv: str) -> None:
    subprocess.run(argv, check=True, timeout=image.LIMIT_S)


if __name__ == "__main__":
    (name,) = sys.argv[1:] or (BARE.name,)
    image.build_if_possible(image.why_not() or why_not(), ROOTS[name].build)
