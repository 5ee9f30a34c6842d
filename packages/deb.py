"""Build the Debian package from a staged file tree with dpkg-deb."""

import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from packages.maintainer_scripts import read_scripts
from packages.target import BuildTarget, call, native_version

CONTROL = """\
Package: kagemusha
Version: {version}
Architecture: {machine}
Maintainer: The Kagemusha authors <kagemusha@localhost>
Installed-Size: {size_kib}
Depends: libc6 (>= 2.28), iproute2, util-linux (>= 2.33)
Recommends: ca-certificates, tzdata
Suggests: mdadm, dmsetup, fence-agents, nftables, bubblewrap
Section: admin
Priority: optional
Description: high-availability cluster agent for AWS
 Keeps a stateful application running on two or more EC2 instances. The nodes exchange
 heartbeats over one or more networks, and start, monitor, recover and stop resources
 in dependency order. Clients reach a virtual IP through VPC routes.
 .
 The package includes its own Python in /opt/kagemusha.
"""


def build_deb(tree: Path, version: str, target: BuildTarget, *, epoch: str, out: Path) -> Path:
    """Build the Debian package of `tree` in the directory `out` and return its path. `tree` is not
    modified.
    """
    native = f"{native_version(version)}-{target.release}"
    package = out / f"kagemusha_{native}_{target.debian_machine}.deb"
    with TemporaryDirectory(prefix="kagemusha-deb-") as directory:
        root = Path(directory) / "root"
        shutil.copytree(tree, root, symlinks=True)
        control = root / "DEBIAN"
        control.mkdir(mode=0o755)
        (control / "control").write_text(
            CONTROL.format(version=native, machine=target.debian_machine, size_kib=_size_kib(tree))
        )
        for name, script in read_scripts("deb").items():
            destination = control / name
            destination.write_text(f"#!/bin/sh\nset -e\n{script}")
            destination.chmod(0o755)
        # zstd is ten times as fast as xz and gives the same size, because the large files are already
        # compressed.
        call(
            *(
                "dpkg-deb",
                "--root-owner-group",
                "-Zzstd",
                "--threads-max=1",
                "--build",
                root,
                package.absolute(),
            ),
            env={**os.environ, "SOURCE_DATE_EPOCH": epoch},
        )
    return package


def _size_kib(tree: Path) -> int:
    return sum(-(-path.lstat().st_size // 1024) for path in tree.rglob("*"))
