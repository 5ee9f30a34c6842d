"""Build the RPM from a staged file tree with rpmbuild."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

from packages.maintainer_scripts import read_scripts
from packages.target import BuildTarget, call, native_version
from requirements.interpreter import RED_HAT_CERTIFICATES

SPEC = """\
Name: kagemusha
Version: {version}
Release: {release}
Summary: High-availability cluster agent for AWS
License: Apache-2.0
# The interpreter and the compiled wheels bundle every shared library that they need, except glibc.
AutoReqProv: no
Requires: glibc >= 2.28, iproute, util-linux >= 2.33
Recommends: ca-certificates, tzdata
Suggests: mdadm, device-mapper, fence-agents-aws, nftables, bubblewrap

%description
Keeps a stateful application running on two or more EC2 instances. The nodes exchange
heartbeats over one or more networks, and start, monitor, recover and stop resources
in dependency order. Clients reach a virtual IP through VPC routes.

The package includes its own Python in /opt/kagemusha.

%install
cp --archive {tree}/. %{{buildroot}}/
ln --symbolic --force --no-dereference {certificates} %{{buildroot}}/opt/kagemusha/ssl/cert.pem

{scripts}
%files -f {files}
"""
# Directories that are shared with other packages, and that this package must therefore not own.
SHARED_DIRECTORIES = {
    *("usr", "usr/bin", "usr/lib", "usr/share", "usr/share/doc", "usr/lib/systemd", "usr/lib/systemd/system"),
    *("usr/lib/tmpfiles.d", "etc", "opt", "usr/share/man", "usr/share/man/man1", "usr/share/bash-completion"),
    *("usr/share/bash-completion/completions", "usr/share/zsh", "usr/share/zsh/site-functions"),
}


def build_rpm(tree: Path, version: str, target: BuildTarget, *, epoch: str, out: Path) -> Path:
    """Build the RPM of `tree` in the directory `out` and return its path."""
    native = native_version(version)
    with TemporaryDirectory(prefix="kagemusha-rpm-") as directory:
        work = Path(directory)
        (work / "files").write_text("\n".join(_files(tree)) + "\n")
        (work / "kagemusha.spec").write_text(
            SPEC.format(
                version=native,
                release=target.release,
                certificates=RED_HAT_CERTIFICATES,
                tree=tree,
                files=work / "files",
                scripts="\n".join(_scriptlets()),
            )
        )
        macros = {
            "_topdir": work,
            "_rpmdir": out.absolute(),
            "_rpmfilename": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
            "_dbpath": work / "db",
            "_buildhost": "kagemusha",
            "_build_id_links": "none",
            "_binary_payload": "w3.zstdio",
            "__os_install_post": "%{nil}",  # Do not strip or otherwise modify the wheels' files.
            "debug_package": "%{nil}",
            "use_source_date_epoch_as_buildtime": "1",
            "clamp_mtime_to_source_date_epoch": "1",
        }
        call(
            *("rpmbuild", "-bb", f"--target={target.machine}-linux"),
            *(f"--define={name} {value}" for name, value in macros.items()),
            work / "kagemusha.spec",
            env={**os.environ, "SOURCE_DATE_EPOCH": epoch},
        )
    return out / f"kagemusha-{native}-{target.release}.{target.machine}.rpm"


def _files(tree: Path) -> list[str]:
    """Return the lines of the spec file's %files section."""
    lines = ["%defattr(-,root,root,-)"]
    for path in sorted(tree.rglob("*")):
        name = path.relative_to(tree)
        if str(name) in SHARED_DIRECTORIES:
            continue
        kind = "%dir " if path.is_dir() and not path.is_symlink() else ""
        lines.append(f'{kind}"/{name}"')
    return lines


def _scriptlets() -> list[str]:
    return [f"%{name}\nset -e\n{script.replace('%', '%%')}" for name, script in read_scripts("rpm").items()]
