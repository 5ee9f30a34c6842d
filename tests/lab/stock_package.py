"""Build the Debian package as the manual describes, in a chroot of a stock image.

A build in an emulated guest would take too long, and a guest reaches no package registry. The chroot has the
host's network, resolver, certificates and settings of pip.
"""

import hashlib
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.lab.stock_image import BUILD_TIMEOUT_S, StockImage
from tests.machines.machine import PATH, PROJECT
from tests.packaging.build_cache import SOURCES

PAGE = PROJECT / "docs/reference/packages.md"
# $1 is the image's tree, $2 an empty directory, $3 the repository, and $4 the commands of the manual. The
# account is the one that cloud-init creates.
BUILD = """
mount -t tmpfs tmpfs "$2"
mkdir "$2/upper" "$2/work" "$2/root"
root=$2/root
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$root"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
cp --remove-destination /etc/resolv.conf "$root/etc/"
cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
[ ! -e /etc/pip.conf ] || cp /etc/pip.conf "$root/etc/"
git clone --quiet --no-local "$3" "$root/srv/checkout"
chroot "$root" useradd --create-home admin
chroot "$root" chown -R admin: /srv/checkout
echo "admin ALL=(ALL) NOPASSWD:ALL" >"$root/etc/sudoers.d/admin"
chroot "$root" runuser --login admin --command "set -e; cd /srv/checkout; $4"
cp "$root"/srv/checkout/dist/*.deb "$2/.."
"""


def read_build_commands() -> str:
    """Return the manual's commands that build the package on Debian."""
    section = PAGE.read_text().partition("\n## Building\n")[2]
    (prerequisites,) = re.findall(r"(?m)^\| Debian.* \| `(.*)` \|$", section)
    (build,) = re.findall(r"run `(.*?)` in a checkout", section)
    # In a list with `&&`, only the last command's failure would stop the shell.
    return f"{prerequisites} || exit\n{build}"


def build_package(stock: StockImage) -> Path:
    """Return the package of the last commit. Build it, unless its sources are unchanged."""
    argv = ("git", "ls-tree", "HEAD", "Makefile", "requirements", *SOURCES)
    sources = subprocess.run(argv, cwd=PROJECT, capture_output=True, check=True, timeout=60).stdout
    directory = stock.directory / f"package-{hashlib.sha256(sources).hexdigest()[:16]}"
    if not directory.exists():
        with TemporaryDirectory(dir=stock.directory) as draft:
            layers = Path(draft, "layers")
            layers.mkdir()
            arguments = (str(stock.tree), str(layers), str(PROJECT), read_build_commands())
            subprocess.run(
                ("unshare", "--mount", "--pid", "--kill-child", "sh", "-euc", BUILD, "build", *arguments),
                env={"PATH": PATH},
                stdin=subprocess.DEVNULL,
                check=True,
                timeout=BUILD_TIMEOUT_S,
            )
            for outdated in stock.directory.glob("package-*"):
                shutil.rmtree(outdated)
            shutil.copytree(draft, directory)
    (package,) = directory.glob("*.deb")
    return package
