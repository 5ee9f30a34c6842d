"""Build Debian 12 root images (build/lab/NAME.img) for the User-Mode Linux guests of `uml.py`.

`python -m tests.lab.debian [NAME]` builds an image with mmdebstrap, unless it is up to date with this file
and `inside.py`. BARE (`make lab`) is a fresh system with ssh, sudo and Python, plus the lab's control
server as a systemd unit. A guest receives its hostname, network settings and kernel modules at each boot.
DATABASE (`make lab-database`) has more packages preinstalled, because guests cannot reach a Debian mirror.
"""

import hashlib
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.apps import catalogue
from tests.lab import image, uml
from tests.systemd.generators import mask_generators

PACKAGES = ("systemd-sysv", "dbus", "iproute2", "kmod", "openssh-server", "openssh-client", "python3", "sudo")
PROGRAMS = ("mmdebstrap", "debugfs")
CONTROL_SERVER = Path(__file__).with_name("inside.py")
UNIT = f"""[Service]
ExecStart=/usr/bin/python3 -I -S -B /usr/local/lib/inside.py {uml.LINE}
Restart=always
[Install]
WantedBy=multi-user.target
"""
# Allows ssh logins as root between the nodes, and masks slow units that the tests do not need. $1 is the root
# of the image's tree.
PREPARE = f"""
echo 127.0.0.1 localhost >"$1/etc/hosts"
mkdir -p -m 700 "$1/root/.ssh"
chroot "$1" ssh-keygen -q -t ed25519 -N "" -f /root/.ssh/id_ed25519
cp "$1/root/.ssh/id_ed25519.pub" "$1/root/.ssh/authorized_keys"
echo "StrictHostKeyChecking accept-new" >"$1/root/.ssh/config"
systemctl --root="$1" --quiet enable lab
systemctl --root="$1" --quiet mask serial-getty@ttyS0 e2scrub_reap systemd-logind getty@tty0 getty@tty1
systemctl --root="$1" --quiet mask modprobe@configfs modprobe@drm modprobe@efi_pstore modprobe@fuse
systemctl --root="$1" --quiet mask sys-kernel-config.mount sys-fs-fuse-connections.mount systemd-binfmt
{mask_generators("$1/etc")}
mkdir -p "$1/etc/systemd/system.conf.d"
sed -i /force-unsafe-io/d "$1/etc/dpkg/dpkg.cfg.d/99mmdebstrap" # Only the build may skip dpkg's flushes.
"""
# This image has udev, which must not rename the network interfaces. Both disks have the same serial number,
# so udev must also ignore the root disk, or the link in /dev/disk/by-id could lead to either.
PREPARE_DATABASE = """
ln -s /dev/null "$1/etc/systemd/network/99-default.link"
echo 'KERNEL=="vdb", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1"' >"$1/etc/udev/rules.d/10-root.rules"
"""
# The guests have little memory, and small disks.
PREPARE_MARIADB = """
printf '%s\\n' [mysqld] innodb_buffer_pool_size=32M innodb_buffer_pool_size_max=32M innodb_log_file_size=8M \\
    innodb_use_native_aio=0 >"$1/etc/mysql/conf.d/lab.cnf"
"""
# Installs the blog, which would take minutes in a guest. The packages' timers would only add load.
INSTALL_BLOG = f"""
mount -t tmpfs tmpfs /run
ip link set lo up
{catalogue.WORDPRESS.setup}
echo ServerName blog.test >/etc/apache2/conf-enabled/lab.conf
rm /etc/systemd/system/timers.target.wants/*
install -d -o mysql /run/mysqld
mkdir /run/lock
mariadbd --user=mysql &
mariadb-admin --wait=30 ping
apache2ctl start
{catalogue.WORDPRESS.initialize}
mariadb-admin shutdown
wait
"""
WRITE_BLOG_FILES = "\n".join(
    f'echo {shlex.quote(text)} >"$1{path}"' for path, text in catalogue.WORDPRESS.files.items()
)
# The servers get their own network, and end with their PID namespace.
PREPARE_WORDPRESS = f"""
{WRITE_BLOG_FILES}
unshare --net --pid --fork --mount-proc --root="$1" sh -ec {shlex.quote(INSTALL_BLOG)}
"""


@dataclass(frozen=True)
class RootImage:
    """A Debian root image and the recipe that builds it."""

    name: str
    size_mb: int  # The image is sparse, and at most half full.
    packages: tuple[str, ...] = ()
    prepare: str = ""
    archives: tuple[str, ...] = ()  # The packages whose files are kept in /root/upgrade, to reinstall them.

    @property
    def image(self) -> Path:
        """Return the path of the built image, which callers must not modify."""
        return image.BUILD / f"{self.name}.img"

    def require(self) -> None:
        """Raise `image.LabUnavailableError` unless this host can boot guests from an up-to-date build of the
        image.
        """
        image.require()
        if why := unsupported_reason():
            raise image.LabUnavailableError(why)
        if not self._is_fresh():
            raise image.LabUnavailableError(f"run `make lab` and `python -m tests.lab.debian {self.name}`")

    def build(self) -> None:
        """Build the image under the build lock, unless it is up to date."""
        with image.build_lock():
            if self._is_fresh():
                return
            tree = image.BUILD / self.name
            shutil.rmtree(tree, ignore_errors=True)
            self._install(tree)
            self.image.unlink(missing_ok=True)
            _run("mke2fs", "-q", "-t", "ext4", "-d", str(tree), str(self.image), f"{self.size_mb}M")
            shutil.rmtree(tree)
            self._stamp.write_text(self._source_digest())

    def _install(self, tree: Path) -> None:
        packages = ",".join((*PACKAGES, *self.packages))
        options = ("--mode=root", "--variant=minbase", f"--include={packages}", "--quiet")
        options += ("--dpkgopt=force-unsafe-io",)
        left_out = ("/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/man/*")
        slim = (f"--dpkgopt=path-exclude={pattern}" for pattern in left_out)
        keep = '--customize-hook=install -Dt "$1/root/upgrade" "$1"/var/cache/apt/archives/{}_*.deb'
        hooks = map(keep.format, self.archives)
        # A private mount namespace removes mmdebstrap's mounts when it exits, even if it is killed.
        _run("unshare", "--mount", "mmdebstrap", *options, *slim, *hooks, "bookworm", str(tree))
        shutil.copyfile(CONTROL_SERVER, tree / "usr/local/lib/inside.py")
        (tree / "etc/systemd/system/lab.service").write_text(UNIT)
        _run("sh", "-euc", PREPARE + self.prepare, "prepare", str(tree))

    def _is_fresh(self) -> bool:
        return self._stamp.exists() and self._stamp.read_text() == self._source_digest()

    def _source_digest(self) -> str:
        sources = Path(__file__).read_bytes() + CONTROL_SERVER.read_bytes()
        recipe = f"{PREPARE}{self!r}".encode()  # Parts of a recipe come from other modules.
        return hashlib.sha256(sources + recipe).hexdigest()

    @property
    def _stamp(self) -> Path:
        return image.BUILD / f"{self.name}.built"


BARE = RootImage("debian", 1024)
# The packages that examples/postgresql installs, and those that a Debian EC2 instance already has.
DATABASE = RootImage(
    "database",
    2048,
    ("initramfs-tools", "mdadm", "postgresql", "procps", "udev", "xfsprogs"),
    PREPARE_DATABASE,
    ("postgresql-15",),
)
MARIADB = RootImage(
    "mariadb",
    2048,
    ("initramfs-tools", "mdadm", "mariadb-server", "procps", "udev", "xfsprogs"),
    PREPARE_DATABASE + PREPARE_MARIADB,
    ("mariadb-server",),
)
WORDPRESS = RootImage(
    "wordpress",
    2048,
    (*MARIADB.packages, *catalogue.WORDPRESS.packages),
    MARIADB.prepare + PREPARE_WORDPRESS,
)
ROOTS = {root.name: root for root in (BARE, DATABASE, MARIADB, WORDPRESS)}


def unsupported_reason() -> str:
    """Return the reason why this host cannot build Debian images, or "" if it can."""
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    return f"a bare Debian needs {', '.join(missing)}: run requirements/bootstrap.sh" if missing else ""


def copy_into_image(root: Path, files: dict[str, Path]) -> None:
    """Copy host files into an unmounted image. `files` maps a path in the image to a file on the host.

    The target directories must already exist in the image.
    """
    commands = "".join(f"write {source} {path}\n" for path, source in files.items())
    argv = ("debugfs", "-w", "-f", "-", str(root))
    done = subprocess.run(argv, input=commands, capture_output=True, text=True, timeout=120, check=True)
    errors = done.stderr.splitlines()[1:]  # The first line is the version of debugfs.
    assert not errors, errors


def _run(*argv: str) -> None:
    subprocess.run(argv, check=True, timeout=image.TIMEOUT_S)


if __name__ == "__main__":
    (name,) = sys.argv[1:] or (BARE.name,)
    image.build_if_possible(image.unsupported_reason() or unsupported_reason(), ROOTS[name].build)
