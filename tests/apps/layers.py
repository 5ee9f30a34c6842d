"""Installs Debian packages into cached overlay layers under build/apps.

Invariants:
- The host only downloads packages. They are installed on an overlay of its root filesystem.
- An installation has no network, and its processes end with it.
- Each node has its own installation, and therefore its own generated keys and passwords.
"""

import fcntl
import hashlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.machines.machine import PATH, PROJECT
from tests.support.reset_guard import COVER

CACHE = PROJECT / "build/apps/cache"
TIMEOUT_S = 3_600
# $1 is the layer, $2 the node's name, $3 apt's directory, and $4 the script that runs on the overlay.
_ENTER = f"""
mkdir "$1/upper" "$1/work" "$1/root"
hostname "$2"
ip link set lo up
mount -t overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" overlay "$1/root"
cd "$1/root"
mount -t proc proc proc
for each in dev run mnt tmp; do mount -t tmpfs tmpfs $each; done
for each in null zero full random urandom; do touch dev/$each; mount --bind /dev/$each dev/$each; done
ln -s /proc/self/fd dev/fd
mkdir -p run/lock ".$3"
mount --bind "$3" ".$3"
exec chroot . sh -euc '{COVER}'"$4"
"""
_PREPARE = """
rm -f /etc/hostname /etc/hosts /etc/resolv.conf /etc/machine-id /var/lib/man-db/auto-update
hostname >/etc/hostname
echo "127.0.0.1 localhost\n127.0.1.1 $(hostname).example.test $(hostname)" >/etc/hosts
echo nameserver 127.0.0.1 >/etc/resolv.conf
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
echo '#!/bin/sh\nexit 101' >/usr/sbin/policy-rc.d
chmod 755 /usr/sbin/policy-rc.d
"""


class InstallationError(Exception):
    """Packages could not be downloaded or installed."""


def install(packages: Sequence[str], debconf: str, nodes: Sequence[str]) -> dict[str, Path]:
    """Return each node's layer with the packages, and build those that are not cached."""
    recipe = repr((packages, debconf, _PREPARE, Path("/etc/debian_version").read_text()))
    folder = CACHE.resolve() / f"{packages[0]}-{hashlib.sha256(recipe.encode()).hexdigest()[:8]}"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if missing := [folder / node for node in nodes if not (folder / node).exists()]:
            _download(packages, folder / "download.log")
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda layer: _build(layer, packages, debconf), missing))
    return {node: folder / node for node in nodes}


def fetch(package: str, version: str) -> Path:
    """Return the cached archive of one version of a package, and download it if it is missing."""
    folder = CACHE.resolve() / "archives" / f"{package}_{version}".replace(":", "_")
    folder.mkdir(parents=True, exist_ok=True)
    log = folder / "download.log"
    download = [*_apt(CACHE.resolve() / "apt"), "download", f"{package}={version}"]
    if not any(folder.glob("*.deb")) and not _succeeds(["env", "--chdir", str(folder), *download], log):
        raise InstallationError(f"cannot download {package} {version}: upgrade the host, or see {log}")
    return next(folder.glob("*.deb"))


def _apt(directory: Path) -> list[str]:
    options = {
        "Dir::State::Lists": directory / "lists",
        "Dir::Cache": directory,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "Dir::Cache::srcpkgcache": "srcpkgcache.bin",
        "APT::Sandbox::User": "root",
        "APT::Install-Recommends": "false",
        "Dpkg::Use-Pty": "false",
        "Dpkg::Options::": "--force-unsafe-io",
    }
    return ["apt-get", "--yes", "--quiet", *(f"-o{name}={value}" for name, value in options.items())]


def _download(packages: Sequence[str], log: Path) -> None:
    directory = CACHE.resolve() / "apt"
    for name in ("lists", "archives"):
        (directory / name / "partial").mkdir(parents=True, exist_ok=True)
    download = [*_apt(directory), "install", "--download-only", "--no-upgrade", *packages]
    with (directory / "download.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _succeeds(download, log):
            return
        # The update also fails if an unrelated source is unreachable, so only the download decides.
        _succeeds([*_apt(directory), "update"], log)
        if not _succeeds(download, log):
            raise InstallationError(f"cannot download {' '.join(packages)}: see {log}")


def _build(layer: Path, packages: Sequence[str], debconf: str) -> None:
    staging, log = layer.with_suffix(".new"), layer.with_suffix(".log")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir()
    directory = CACHE.resolve() / "apt"
    apt = shlex.join([*_apt(directory), "-oDebug::NoLocking=true"])
    script = f"""{_PREPARE}
echo '{debconf}' | debconf-set-selections
DEBIAN_FRONTEND=noninteractive {apt} install --no-download --no-upgrade {" ".join(packages)}
rm /usr/sbin/policy-rc.d
"""
    unshare = ["unshare", "--net", "--uts", "--ipc", "--mount", "--pid", "--fork", "--kill-child"]
    arguments = [str(staging), layer.name, str(directory), script]
    if not _succeeds([*unshare, "sh", "-euc", _ENTER, "install", *arguments], log):
        raise InstallationError(f"cannot install {' '.join(packages)}: see {log}")
    (staging / "upper").rename(layer)
    shutil.rmtree(staging)


def _succeeds(argv: Sequence[str], log: Path) -> bool:
    with log.open("ab") as output:
        return not subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={"PATH": PATH, "LANG": "C.UTF-8", "HOME": "/root", **_proxies()},
            timeout=TIMEOUT_S,
            check=False,
        ).returncode


def _proxies() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.endswith("_proxy")}
