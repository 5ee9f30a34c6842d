"""Minimal operating system images for first-boot tests, each with the package repository that it installs
from.

The Debian mirror offers no RPM-based system, so `red_hat` builds a Debian that identifies itself as RHEL 9.
Its dnf and rpm are real, but all of its RPM packages are stubs.
"""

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
# The path and content of the single file in each stub package, by package name.
STUB_FILES = {
    SSM: ("usr/lib/systemd/system/amazon-ssm-agent.service", "[Unit]\n"),
    AGENT: ("opt/kagemusha/bin/python", '#!/bin/sh\nexec /usr/bin/python3 "$@"\n'),
}
PREFETCHED_PACKAGES = "gpgv mdadm xfsprogs python3-boto3"  # The real agent package bundles boto3.
# $1 is the image's root. Download the packages that the first boot needs while the network is available.
FETCH = (
    'chroot "$1" apt-get install --download-only --yes --quiet '
    f"--no-install-recommends {PREFETCHED_PACKAGES} >/dev/null"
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
class BareSystem:
    """A minimal system image and the remote files that its first boot can download."""

    tree: Path
    remote_files: Path  # The directory that fake_proxy.py serves.
    suffix: str  # The file extension of the system's packages.
    files: Mapping[str, str]  # Files to add to the image: repository settings and os-release.
    network_command: str  # The package manager command that fails when the network is unavailable.


def debian(folder: Path, suite: str) -> BareSystem:
    """Build a minimal Debian image of the release `suite`, and its repository."""
    tree, world = folder / "root", folder / "world"
    world.mkdir()
    make_tree(suite, tree, "python3", FETCH, f"copy-out /var/cache/apt/archives {world}")
    (world / "archives").rename(world / ARCHIVE)
    _index_repository(world / ARCHIVE)
    for name, depends in ((SSM, "python3"), (AGENT, "python3-boto3")):
        _deb(world / f"{name}.deb", depends, *STUB_FILES[name])
    sources = {"/etc/apt/sources.list": f"deb [trusted=yes] http://{ARCHIVE}/ ./\n"}
    return BareSystem(tree, world, ".deb", sources, "apt-get update")


def red_hat(folder: Path) -> BareSystem:
    """Build a Debian image with dnf that identifies itself as RHEL and requires signed local packages."""
    tree, world, specs = folder / "root", folder / "world", folder / "specs"
    specs.mkdir()
    others = {"mdadm": ("usr/sbin/mdadm", "#!/bin/sh\n"), "xfsprogs": ("usr/share/xfsprogs", "")}
    for name, (path, content) in (STUB_FILES | others).items():
        text = SPEC.format(name=Path(name).name, brings=path, content=content)
        (specs / f"{Path(name).name}.spec").write_text(text)
    world.mkdir()
    packages = "python3,python3-boto3,dnf,rpm,createrepo-c"
    make_tree("bookworm", tree, packages, f"copy-in {specs} /", BUILD, f"copy-out /made {world}")
    (world / "made").rename(world / ARCHIVE)
    for name in STUB_FILES:
        file = world / f"{name}.rpm"
        file.parent.mkdir(parents=True)
        (world / ARCHIVE / file.name).rename(file)
    files = {
        "/etc/os-release": RHEL,
        "/etc/dnf/dnf.conf": "[main]\ngpgcheck=1\nlocalpkg_gpgcheck=1\n",
        "/etc/yum.repos.d/archive.repo": f"[archive]\nname=archive\nbaseurl=http://{ARCHIVE}/\ngpgcheck=0\n",
    }
    return BareSystem(tree, world, ".rpm", files, "dnf install")


def make_tree(suite: str, to: Path, packages: str, *hooks: str) -> None:
    """Bootstrap a Debian with `packages` in `to`. Each hook is passed to `mmdebstrap --customize-hook`."""
    run(
        *("unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=minbase", "--quiet"),
        *("--dpkgopt=force-unsafe-io", f"--include={packages}"),
        *(f"--customize-hook={hook}" for hook in hooks),
        *(suite, to),
    )


def publish_signed_ssm_agent(bare: BareSystem, like: Mapping[str, Any]) -> str:
    """Publish the stub SSM agent with a signature at its AWS download location, and return that location.

    `like` holds the globals of the first-boot program, which determine the location.
    """
    packages = like["Apt" if bare.suffix == ".deb" else "Dnf"]
    machine = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    place = f"{Path(SSM).parent}/amazon-ssm-eu-west-1/{like['SSM_VERSION']}/{packages.ssm.format(machine)}"
    file = bare.remote_files / place
    file.parent.mkdir(parents=True)
    (bare.remote_files / f"{SSM}{bare.suffix}").rename(file)
    with tempfile.TemporaryDirectory() as home:  # gpg-agent needs a short socket path.
        gpg = ("gpg", "--homedir", home, "--batch", "--passphrase", "")
        run(*gpg, "--quick-generate-key", "tests", "ed25519", "sign", "never")
        run(*gpg, "--detach-sign", file)
        run(*gpg, "--output", bare.remote_files / "key.gpg", "--export")
        run("gpgconf", "--homedir", home, "--kill", "all")
    return place


def run(*argv: object) -> None:
    """Run a command with a timeout. Raise `CalledProcessError` if it fails."""
    subprocess.run([str(argument) for argument in argv], check=True, timeout=500, capture_output=True)


def _deb(to: Path, depends: str, file_path: str, content: str) -> None:
    """Build a Debian package at `to` that is named after that file and contains one file."""
    tree = to.parent / f"{to.stem}.tree"
    about = f"Package: {to.stem}\nVersion: 1\nArchitecture: all\nMaintainer: tests\nDepends: {depends}\n"
    for path, text in ((file_path, content), ("DEBIAN/control", f"{about}Description: a stand-in\n")):
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)
        (tree / path).chmod(0o755)
    run("dpkg-deb", "--root-owner-group", "--build", tree, to)


def _index_repository(folder: Path) -> None:
    """Write the index files that make the packages in `folder` an apt repository."""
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
