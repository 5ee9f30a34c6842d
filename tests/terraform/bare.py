"""Bare systems for a first boot, and the archive that each of them installs from.

Where Debian's packages come from, there is no system with RPMs. So `red_hat` is a Debian that says that it is
RHEL 9: its dnf and rpm are the real ones, and all packages are stand-ins.
"""

from __future__ import annotations

import hashlib
import platform
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SSM = "s3.eu-west-1.amazonaws.com/amazon-ssm-agent"
AGENT = "packages.example.com/kagemusha"
ARCHIVE = "archive.example.com"
# What the stand-ins bring, by the name of each: where, and what.
BROUGHT = {
    SSM: ("usr/lib/systemd/system/amazon-ssm-agent.service", "[Unit]\n"),
    AGENT: ("opt/kagemusha/bin/python", '#!/bin/sh\nexec /usr/bin/python3 "$@"\n'),
}
FETCHED = "gpgv mdadm xfsprogs python3-boto3"  # the last is in the agent's own package
# $1: the bare tree. What the first boot will ask for is fetched while there is a way out.
FETCH = (
    f'chroot "$1" apt-get install --download-only --yes --quiet --no-install-recommends {FETCHED} >/dev/null'
)
RHEL = 'ID="rhel"\nID_LIKE="fedora"\nVERSION_ID="9.4"\nPRETTY_NAME="Red Hat Enterprise Linux 9.4"\n'
SPEC = """
Name: {name}
Version: 1
Release: 1
Summary: a stand-in
License: none
BuildArch: noarch
AutoReqProv: no
%description
A stand-in.
%install
mkdir -p "%{{buildroot}}/$(dirname {brings})"
cat >"%{{buildroot}}/{brings}" <<'END'
{content}END
chmod 755 "%{{buildroot}}/{brings}"
%files
/{brings}
"""
BUILD = """chroot "$1" sh -ec '
rpmbuild -bb --define "_rpmdir /made" --define "_build_name_fmt %%{NAME}.rpm" /specs/*.spec
createrepo_c --quiet /made' >/dev/null 2>&1"""


@dataclass(frozen=True)
class Bare:
    """A system, and what there is outside of it."""

    tree: Path
    world: Path  # as outside.py serves it
    suffix: str  # of its packages
    files: Mapping[str, str]  # where it installs from, and what it says of itself
    asks: str  # what it does when it needs more than there is


def debian(folder: Path, suite: str) -> Bare:
    """A bare Debian."""
    tree, world = folder / "root", folder / "world"
    world.mkdir()
    make_tree(suite, tree, "python3", FETCH, f"copy-out /var/cache/apt/archives {world}")
    (world / "archives").rename(world / ARCHIVE)
    _archive(world / ARCHIVE)
    for name, depends in ((SSM, "python3"), (AGENT, "python3-boto3")):
        _deb(world / f"{name}.deb", depends, *BROUGHT[name])
    sources = {"/etc/apt/sources.list": f"deb [trusted=yes] http://{ARCHIVE}/ ./\n"}
    return Bare(tree, world, ".deb", sources, "apt-get update")


def red_hat(folder: Path) -> Bare:
    """A Debian with dnf that says that it is RHEL, hardened so that it wants packages signed."""
    tree, world, specs = folder / "root", folder / "world", folder / "specs"
    specs.mkdir()
    others = {each: (f"usr/share/{each}", "") for each in ("mdadm", "xfsprogs")}
    for name, (brings, content) in (BROUGHT | others).items():
        text = SPEC.format(name=Path(name).name, brings=brings, content=content)
        (specs / f"{Path(name).name}.spec").write_text(text)
    world.mkdir()
    packages = "python3,python3-boto3,dnf,rpm,createrepo-c"
    make_tree("bookworm", tree, packages, f"copy-in {specs} /", BUILD, f"copy-out /made {world}")
    (world / "made").rename(world / ARCHIVE)
    for name in BROUGHT:
        file = world / f"{name}.rpm"
        file.parent.mkdir(parents=True)
        (world / ARCHIVE / file.name).rename(file)
    files = {
        "/etc/os-release": RHEL,
        "/etc/dnf/dnf.conf": "[main]\ngpgcheck=1\nlocalpkg_gpgcheck=1\n",
        "/etc/yum.repos.d/archive.repo": f"[archive]\nname=archive\nbaseurl=http://{ARCHIVE}/\ngpgcheck=0\n",
    }
    return Bare(tree, world, ".rpm", files, "dnf install")


def make_tree(suite: str, to: Path, packages: str, *hooks: str) -> None:
    """A Debian with these packages; `mmdebstrap` says what a hook is."""
    run(
        *("unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=minbase", "--quiet"),
        *("--dpkgopt=force-unsafe-io", f"--include={packages}"),
        *(f"--customize-hook={each}" for each in hooks),
        *(suite, to),
    )


def sign_shells(bare: Bare, like: Mapping[str, Any]) -> str:
    """Have the SSM agent where AWS has it, signed, for the first boot `like`; where that is."""
    packages = like["Apt" if bare.suffix == ".deb" else "Dnf"]
    machine = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    place = f"{Path(SSM).parent}/amazon-ssm-eu-west-1/{like['SSM_VERSION']}/{packages.ssm.format(machine)}"
    file = bare.world / place
    file.parent.mkdir(parents=True)
    (bare.world / f"{SSM}{bare.suffix}").rename(file)
    with tempfile.TemporaryDirectory() as home:  # its path is short, as gpg's agent needs it
        gpg = ("gpg", "--homedir", home, "--batch", "--passphrase", "")
        run(*gpg, "--quick-generate-key", "tests", "ed25519", "sign", "never")
        run(*gpg, "--detach-sign", file)
        run(*gpg, "--output", bare.world / "key.gpg", "--export")
        run("gpgconf", "--homedir", home, "--kill", "all")
    return place


def run(*argv: object) -> None:
    """With a time limit; CalledProcessError if it fails."""
    subprocess.run([str(each) for each in argv], check=True, timeout=500, capture_output=True)


def _deb(to: Path, depends: str, brings: str, content: str) -> None:
    """A package of the name that `to` has, with one file."""
    tree = to.parent / f"{to.stem}.tree"
    about = f"Package: {to.stem}\nVersion: 1\nArchitecture: all\nMaintainer: tests\nDepends: {depends}\n"
    for path, text in ((brings, content), ("DEBIAN/control", f"{about}Description: a stand-in\n")):
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)
        (tree / path).chmod(0o755)
    run("dpkg-deb", "--root-owner-group", "--build", tree, to)


def _archive(folder: Path) -> None:
    """Make a Debian archive of the packages in a folder."""
    about = ""
    for package in sorted(folder.glob("*.deb")):
        control = subprocess.run(
            ["dpkg-deb", "--field", package], capture_output=True, text=True, check=True
        ).stdout
        digest = hashlib.sha256(package.read_bytes()).hexdigest()
        about += f"{control}Filename: ./{package.name}\nSize: {package.stat().st_size}\nSHA256: {digest}\n\n"
    (folder / "Packages").write_text(about)
    digest = hashlib.sha256(about.encode()).hexdigest()
    (folder / "Release").write_text(f"SHA256:\n {digest} {len(about.encode())} Packages\n")
