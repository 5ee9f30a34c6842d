"""Advice on how to install a missing program, with this host's package manager and package names."""

import re
from pathlib import Path
from typing import Literal, NamedTuple

Family = Literal["debian", "redhat", "amazon"]


class _Names(NamedTuple):
    """The package of a program in each family of distributions, or "" where none is known."""

    debian: str
    redhat: str
    amazon: str


def _named(debian: str, rpm: str = "") -> _Names:
    return _Names(debian, rpm or debian, rpm or debian)


_PACKAGES = {
    program: names
    for programs, names in (
        ("ip bridge", _named("iproute2", "iproute")),
        ("mount umount losetup", _named("mount", "util-linux")),
        ("blkid blockdev findfs nsenter setpriv setsid unshare wipefs", _named("util-linux")),
        ("bwrap", _named("bubblewrap")),
        ("dd sync", _named("coreutils")),
        ("modprobe", _named("kmod")),
        ("mdadm", _named("mdadm")),
        ("dmsetup", _named("dmsetup", "device-mapper")),
        ("lvm", _named("lvm2")),
        ("mkfs.xfs xfs_logprint xfs_repair", _named("xfsprogs")),
        ("mkfs.ext4 e2fsck", _named("e2fsprogs")),
        ("nft", _named("nftables")),
        ("iptables-save ip6tables-save", _named("iptables", "iptables-nft")),
        ("haproxy", _named("haproxy")),
        ("exportfs nfsdcld rpc.mountd rpc.nfsd", _named("nfs-kernel-server", "nfs-utils")),
        ("podman", _Names("podman", "podman", "")),
        ("docker", _Names("docker.io", "", "docker")),
        ("postgres", _Names("postgresql-{version}", "", "postgresql{version}-server")),
        ("mariadbd", _Names("mariadb-server", "mariadb-server", "mariadb105-server")),
        ("mysqld", _Names("", "mysql-server", "")),
        # Red Hat has a package for each fence agent, and dnf finds it by the program's path.
        ("fence_", _Names("fence-agents", "/usr/sbin/{program}", "")),
    )
    for program in programs.split()
}


def read_family(os_release: Path = Path("/etc/os-release")) -> Family | None:
    """Return the family of this host's distribution, or None for an unknown one."""
    try:
        text = os_release.read_text(errors="replace")
    except OSError:
        return None
    values = re.findall(r"^ID(?:_LIKE)?=(.*)", text, re.MULTILINE)
    names = set(re.findall(r"[\w.-]+", " ".join(values)))
    if "amzn" in names:
        return "amazon"
    if names & {"rhel", "fedora", "centos"}:
        return "redhat"
    return "debian" if names & {"debian", "ubuntu"} else None


FAMILY = read_family()  # The file is read on import, so that a hint never blocks the event loop.


def install_hint(*programs: str, version: str = "") -> str:
    """Return the step that installs `programs`, such as "run `dnf install iproute`".

    `version` selects among the packages of PostgreSQL. Without a known package, the step names no command.
    """
    packages = [_find_package(program, version) for program in programs]
    if not all(packages):
        return f"install the package that provides {' and '.join(programs)} {version}".rstrip()
    manager = "apt-get" if FAMILY == "debian" else "dnf"
    return f"run `{manager} install {' '.join(dict.fromkeys(packages))}`"


def _find_package(program: str, version: str) -> str:
    names = _PACKAGES.get("fence_" if re.fullmatch(r"fence_\w+", program) else program)
    if names is None or FAMILY is None:
        return ""
    return str(getattr(names, FAMILY)).format(program=program, version=version)
