"""Build the files that guests boot from: a kernel, an initramfs, and a disk image with guest-only packages.

`python -m tests.lab.image` (`make lab`) builds them in build/lab, unless they are up to date with their
sources. The packages are unpacked rather than installed, so none of their services can start on the host.
"""

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.initramfs import initramfs
from tests.machines.machine import PROJECT

BUILD = PROJECT / "build/lab"
KERNEL, INITRAMFS, TOOLS = BUILD / "vmlinuz", BUILD / "initramfs", BUILD / "tools.img"
UML, UML_MODULES = Path("/usr/bin/linux.uml"), Path("/usr/lib/uml/modules")  # Debian's user-mode-linux
UML_INITRAMFS, UML_PRELOAD = BUILD / "initramfs.uml", BUILD / "uml_preload.so"
PACKAGES = (
    "linux-image-cloud-amd64",  # The kernel flavour that EC2 instances run.
    "busybox-static",
    "kmod",
    "mdadm",
    "nbdkit",
    "nbd-client",
    "xfsprogs",
    "nfs-kernel-server",
    "nfs-common",
    "lvm2",
)
VIRTIOFSD = "/usr/lib/qemu/virtiofsd"
PROGRAMS = ("qemu-system-x86_64", VIRTIOFSD, str(UML), "mke2fs", "depmod", "gcc")
MERGED = ("bin", "lib", "lib64", "sbin")  # Symlinks into /usr on the host, and therefore also in the image.
TIMEOUT_S = 600.0


class LabUnavailableError(Exception):
    """This host cannot run the VM lab, or its images are not built. The message gives the reason and the
    fix.
    """


def require() -> None:
    """Raise LabUnavailableError unless this host can run guests and their images are up to date."""
    if why := unsupported_reason():
        raise LabUnavailableError(why)
    if not _is_fresh():
        raise LabUnavailableError("the VM lab is not built or is out of date: run `make lab`")


def unsupported_reason() -> str:
    """Return the reason why this host cannot run guests, or "" if it can."""
    if os.geteuid() != 0:
        return "the VM lab needs root"
    if not Path("/dev/net/tun").exists():
        return "the VM lab needs /dev/net/tun: modprobe tun"
    if platform.machine() != "x86_64" or "ID=debian\n" not in Path("/etc/os-release").read_text():
        return "the VM lab needs Debian on x86-64, because its guests are built from the host's packages"
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    return f"the VM lab needs {', '.join(missing)}: run requirements/bootstrap.sh" if missing else ""


@contextmanager
def build_lock() -> Iterator[None]:
    """Hold an exclusive lock on the build directory for the duration of the `with` block."""
    BUILD.mkdir(parents=True, exist_ok=True)
    with (BUILD / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def build() -> None:
    """Build the kernel, initramfs and package image under the build lock, unless they are up to date."""
    with build_lock():
        if _is_fresh():
            return
        packages, tree = BUILD / "packages", BUILD / "tree"
        for folder in (packages, tree):
            shutil.rmtree(folder, ignore_errors=True)
        _download(packages)
        unpack(packages, tree)
        modules = next((tree / "usr/lib/modules").iterdir())
        _run("depmod", "-b", str(tree / "usr"), modules.name)
        shutil.copyfile(tree / f"boot/vmlinuz-{modules.name}", KERNEL)
        INITRAMFS.write_bytes(initramfs(modules, tree / "usr/bin/busybox"))
        (uml_modules,) = UML_MODULES.iterdir()
        UML_INITRAMFS.write_bytes(initramfs(uml_modules, tree / "usr/bin/busybox"))
        source = Path(__file__).with_name("uml_preload.c")
        _run("gcc", "-shared", "-fPIC", "-O2", "-Wl,-z,now", "-o", str(UML_PRELOAD), str(source))
        _make_image(tree)
        for folder in (packages, tree):
            shutil.rmtree(folder)
        _stamp().write_text(source_digest())


def _download(to: Path) -> None:
    """Download PACKAGES, and those of their dependencies that the host does not have, into the directory
    `to`.
    """
    (to / "partial").mkdir(parents=True)
    options = ("-o", f"Dir::Cache::archives={to}", "-o", "Debug::NoLocking=1")
    argv = ("apt-get", "-y", "-qq", *options, "--no-install-recommends", "--download-only", "--reinstall")
    try:
        _run(*argv, "install", *PACKAGES)
    except subprocess.CalledProcessError:  # The package index may be missing or stale.
        _run("apt-get", "-qq", "update")
        _run(*argv, "install", *PACKAGES)


def unpack(packages: Path, tree: Path) -> None:
    """Unpack the Debian packages in the directory `packages` into the new directory `tree`."""
    (tree / "usr").mkdir(parents=True)
    for name in MERGED:
        (tree / "usr" / name).mkdir()
        (tree / name).symlink_to(f"usr/{name}")
    for package in sorted(packages.glob("*.deb")):
        tar = subprocess.run(
            ["dpkg-deb", "--fsys-tarfile", str(package)], check=True, capture_output=True, timeout=TIMEOUT_S
        )
        _run("tar", "-x", "--keep-directory-symlink", "-C", str(tree), stdin=tar.stdout)


def _make_image(tree: Path) -> None:
    used_kb = int(_run("du", "-sk", str(tree)).split()[0])
    TOOLS.unlink(missing_ok=True)
    argv = ("mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-d", str(tree), str(TOOLS))
    _run(*argv, f"{used_kb * 5 // 4 + 8192}k")


def _run(*argv: str, stdin: bytes = b"") -> str:
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    done = subprocess.run(argv, input=stdin, check=True, stdout=subprocess.PIPE, env=env, timeout=TIMEOUT_S)
    return done.stdout.decode()


def _is_fresh() -> bool:
    stamp = _stamp()
    return stamp.exists() and stamp.read_text() == source_digest()


def _stamp() -> Path:
    return BUILD / "built"


def source_digest() -> str:
    """Return a digest of the files from which the images are built."""
    sources = map(Path(__file__).with_name, ("image.py", "initramfs.py", "init.sh", "uml_preload.c"))
    return hashlib.sha256(b"".join(source.read_bytes() for source in (*sources, UML))).hexdigest()


def build_if_possible(reason: str, build: Callable[[], None]) -> None:
    """Call `build`, or print `reason` if it is not empty. A host that cannot run guests is not an error."""
    if reason:
        print(f"lab: {reason}; its tests will be skipped", file=sys.stderr)
    else:
        build()


if __name__ == "__main__":
    build_if_possible(unsupported_reason(), build)
