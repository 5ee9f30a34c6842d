"""Build the root image of guests that enforce Debian's SELinux policy, with Apache and PostgreSQL.

`python -m tests.lab.selinux_image` (`make lab-selinux`) derives it from the image with PostgreSQL. With the
argument `package`, it also prepares the copy that has this checkout's package installed.

As on RHEL, the services are confined, whereas the agent and the tests' shell are unrestricted and make no
domain transitions. The policy is not Red Hat's.

Invariants:
- Only guests load the policy. The build runs in a chroot without /sys, and every step except the labelling of
  files lacks the capability to mount it.
"""

import hashlib
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.lab import debian, image
from tests.machines.machine import PROJECT
from tests.packaging import build_cache

IMAGE = image.BUILD / "selinux.img"
PACKAGED_DIR = PROJECT / "build/selinux"
PACKAGES = ("apache2", "curl", "policycoreutils-python-utils", "selinux-policy-default")
# Each compilation of the policy would take minutes with all of its 300 modules.
POLICY_MODULES = (
    *("base", "apache", "apt", "clock", "cron", "getty", "hostname", "iptables", "lvm", "mta", "netutils"),
    *("postgresql", "raid", "ssh", "staff", "su", "sudo", "unconfined", "unprivuser", "xdg", "xserver"),
)
AGENT_TYPE = "unconfined_service_t"  # Red Hat's policy has this type for services without a module.
_AGENT_ATTRIBUTES = (
    *("domain", "unconfined_domain_type", "kern_unconfined", "dbusd_unconfined"),
    *(
        f"{area}_unconfined_type"
        for area in ("corenet", "devices", "files", "filesystem", "selinux", "storage")
    ),
    *(f"can_change_{name}" for name in ("object_identity", "process_identity", "process_role")),
)
_AGENT_RULES = f"""
(type {AGENT_TYPE})
(roletype system_r {AGENT_TYPE})
(typepermissive {AGENT_TYPE})
(allow init_t {AGENT_TYPE} (process (all)))
(allow domain {AGENT_TYPE} (dbus (send_msg)))
(allow domain {AGENT_TYPE} (fd (use)))
(allow {AGENT_TYPE} self (capability (all)))
(allow {AGENT_TYPE} file_type (file (all)))
(allow {AGENT_TYPE} file_type (service (all)))
(allow {AGENT_TYPE} domain (dbus (all)))
(allow {AGENT_TYPE} domain (service (all)))
(allow {AGENT_TYPE} domain (system (all)))
""" + "".join(
    f"(optional has_{name} (typeattributeset {name} ({AGENT_TYPE})))\n" for name in _AGENT_ATTRIBUTES
)
_AGENT_DROP_IN = f"[Service]\nSELinuxContext=system_u:system_r:{AGENT_TYPE}:s0\n"

_INSTALL = f"""
cd /root
tar -xf packages.tar
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
chmod 755 /usr/sbin/policy-rc.d
dpkg --force-unsafe-io --unpack packages/*.deb
rm /var/lib/dpkg/info/selinux-policy-default.postinst # It would install every module.
DEBIAN_FRONTEND=noninteractive dpkg --configure --pending
rm -r packages packages.tar /usr/sbin/policy-rc.d /etc/systemd/system/timers.target.wants/*
rm -f /etc/systemd/system/multi-user.target.wants/apache2.service
rm -f /etc/systemd/system/multi-user.target.wants/postgresql.service
echo ServerName shop.test >/etc/apache2/conf-enabled/lab.conf
for unit in lab kagemusha kagemusha-; do
    mkdir -p /usr/lib/systemd/system/$unit.service.d
    printf '{_AGENT_DROP_IN}' >/usr/lib/systemd/system/$unit.service.d/selinux.conf
done
sed -i 's/^SELINUX=.*/SELINUX=enforcing/' /etc/selinux/config
echo '{_AGENT_RULES}' >lab.cil
semodule --noreload --store default --install lab.cil \\
    {" ".join(f"--install /usr/share/selinux/default/{name}.pp.bz2" for name in POLICY_MODULES)}
rm lab.cil
"""
_LABEL = """
: >/etc/machine-id
rm -rf /var/log/journal
setfiles -m -F -e /proc /etc/selinux/default/contexts/files/file_contexts /
"""
# Arguments: IMAGE SCRIPT. The namespaces end with this shell, and take its mounts and processes with them.
_RUN_IN_IMAGE = """
mount -o loop,nobarrier "$1" /mnt
mount -t proc -o ro proc /mnt/proc
setpriv --bounding-set=-sys_admin,-mac_admin chroot /mnt sh -ec "$2"
chroot /mnt sh -ec "$3"
umount --recursive /mnt
"""


def require() -> None:
    """Raise `image.LabUnavailableError` unless this host can boot an up-to-date build of the image."""
    debian.DATABASE.require()
    if not _is_fresh():
        raise image.LabUnavailableError("run `make lab-selinux`")


def build() -> None:
    """Build the image under the build lock, unless it is up to date."""
    with image.build_lock():
        if _is_fresh():
            return
        with _download_packages() as archive:
            _derive(debian.DATABASE.image, IMAGE, {"/root/packages.tar": archive}, _INSTALL)
        IMAGE.with_suffix(".built").write_text(_compute_digest())


def prepare_packaged() -> Path:
    """Return a copy of the image in which this checkout's package is installed, and delete outdated copies.

    The package's file remains in the image as /root/kagemusha.deb.
    """
    require()
    (package,) = build_cache.current().glob("*.deb")
    packaged = PACKAGED_DIR / f"{package.parent.name}-{_compute_digest()[:8]}.img"
    if not packaged.exists():
        PACKAGED_DIR.mkdir(parents=True, exist_ok=True)
        for outdated in PACKAGED_DIR.glob("*.img"):
            outdated.unlink()
        install = "dpkg --force-unsafe-io --install /root/kagemusha.deb"
        _derive(IMAGE, packaged, {"/root/kagemusha.deb": package}, install)
    return packaged


@contextmanager
def _download_packages() -> Iterator[Path]:
    """Provide an archive of PACKAGES, and of those dependencies that the base image lacks."""
    with TemporaryDirectory(prefix="kage-selinux-") as name:
        folder = Path(name)
        (folder / "packages/partial").mkdir(parents=True)
        _run("debugfs", "-R", f"dump /var/lib/dpkg/status {folder}/status", debian.DATABASE.image)
        options = (f"-oDir::State::status={folder}/status", f"-oDir::Cache::archives={folder}/packages")
        options += ("-oDebug::NoLocking=1", "--no-install-recommends", "--download-only")
        _run("apt-get", "-qqy", *options, "install", *PACKAGES)
        _run("tar", "-C", folder, "-cf", folder / "packages.tar", "packages")
        yield folder / "packages.tar"


def _derive(base: Path, result: Path, files: dict[str, Path], script: str) -> None:
    """Copy the image `base`, add `files`, run `script` in the copy, label it and rename it to `result`."""
    with TemporaryDirectory(dir=result.parent) as folder:
        partial = Path(folder) / "partial.img"
        _run("cp", "--sparse=always", base, partial)
        debian.copy_into_image(partial, files)
        namespaces = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")
        environment = ("env", "--ignore-environment", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
        _run(*environment, *namespaces, "sh", "-ec", _RUN_IN_IMAGE, "derive", partial, script, _LABEL)
        partial.replace(result)


def _is_fresh() -> bool:
    stamp = IMAGE.with_suffix(".built")
    return stamp.exists() and stamp.read_text() == _compute_digest()


def _compute_digest() -> str:
    base = debian.DATABASE.image.with_suffix(".built").read_text()
    return hashlib.sha256(f"{base}{PACKAGES}{_INSTALL}{_LABEL}".encode()).hexdigest()


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, check=True, timeout=2 * image.TIMEOUT_S)


if __name__ == "__main__":
    image.build_if_possible(image.unsupported_reason() or debian.unsupported_reason(), build)
    if sys.argv[1:] == ["package"]:
        print(prepare_packaged())
