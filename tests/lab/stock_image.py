"""Build disk images as Debian builds those for EC2, for the guests of `stock_guest.py`.

`python -m tests.lab.stock_image [RELEASE...]` (`make lab-stock`) builds each in build/lab/stock-RELEASE,
unless it is up to date. The packages and settings are those of the EC2 variant of debian-cloud-images.
docs/development/lab.md lists the differences.
"""

import hashlib
import shutil
import struct
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.lab import debian, image, qemu

PACKAGES = """
amazon-ec2-utils apparmor apt-listchanges apt-utils awscli bash-completion bind9-host ca-certificates
cloud-guest-utils cloud-init cloud-initramfs-growroot curl ethtool grub-cloud-amd64 init iptables iputils-ping
less libnss-myhostname libpam-systemd linux-image-cloud-amd64 man-db manpages nano netbase netplan.io
openssh-server pciutils polkitd psmisc reportbug screen socat ssh-import-id sudo systemd-resolved
systemd-timesyncd tcpdump traceroute unattended-upgrades uuid-runtime vim vim-tiny whiptail xz-utils zstd
"""
# The guests' repository has these packages, and all that they depend on or recommend.
AVAILABLE = "mdadm postgresql xfsprogs"
PROGRAMS = ("dnsmasq", "dpkg-scanpackages")
BUILD_TIMEOUT_S = 3_600.0
SECTOR = 512
DISK_MB = 8192
BOOT_SECTOR = 2048  # The start of the BIOS boot partition.
ROOT_SECTOR = 262_144
ROOT_OFFSET = ROOT_SECTOR * SECTOR
ROOT_KB = (DISK_MB - 129) * 1024
ROOT_PARTITION = "6b616765-0000-4000-8000-000000000001"
PARTITIONS = f"""label: gpt
p1 : start={ROOT_SECTOR}, size={ROOT_KB * 2}, type="Linux root (x86-64)", uuid={ROOT_PARTITION}
p14 : start={BOOT_SECTOR}, size=6144, type="BIOS boot"
"""
SETTINGS = {
    "etc/cloud/cloud.cfg.d/01_debian_cloud.cfg": (
        "system_info:\n"
        "  default_user: {name: admin, shell: /bin/bash, lock_passwd: true, groups: [adm, sudo],\n"
        '                 sudo: ["ALL=(ALL) NOPASSWD:ALL"]}\n'
    ),
    "etc/default/grub.d/10_cloud.cfg": (
        "GRUB_DISABLE_LINUX_UUID=true\nGRUB_DISABLE_LINUX_PARTUUID=\nGRUB_TIMEOUT=0\n"
    ),
    "etc/default/locale": "LANG=C.UTF-8\n",
    "etc/fstab": f"PARTUUID={ROOT_PARTITION} / ext4 rw,discard,errors=remount-ro,x-systemd.growfs 0 1\n",
    "etc/hostname": "",
    "etc/machine-id": "",
    "etc/systemd/timesyncd.conf.d/01_debian_cloud.conf": "[Time]\nFallbackNTP=169.254.169.123\n",
}
CONTROL_UNIT = """[Service]
ExecStart=/usr/bin/python3 -I -S -B /usr/local/lib/inside.py
Environment=LANG=C.UTF-8
Restart=always
[Install]
WantedBy=multi-user.target
"""
# Runs in the image's tree, while that still has the package index and the host's resolver.
DOWNLOAD = "apt-get install -qq --download-only --install-recommends -oDir::Cache::archives=/repository"
FINISH = """
systemctl --root=/ --quiet enable systemd-networkd systemd-resolved lab
ln -sf /run/systemd/resolve/{resolver} /etc/resolv.conf
rm -f /etc/ssh/ssh_host_* /var/lib/dbus/machine-id
rm -f /etc/dpkg/dpkg.cfg.d/99mmdebstrap /etc/apt/apt.conf.d/99mmdebstrap
mkdir -p /boot/grub /etc/systemd/system.conf.d
touch /etc/grub.d/enable_cloud
cp -r /usr/lib/grub/i386-pc /boot/grub/
grub-mkimage -O i386-pc -o /boot/grub/i386-pc/core.img -p '(hd0,gpt1)/boot/grub' biosdisk part_gpt ext2
"""


@dataclass(frozen=True)
class StockImage:
    """The disk image of one Debian release, with its file tree and a repository for its guests."""

    release: str
    suite: str
    packages: str  # In addition to PACKAGES.
    resolver: str  # The file of systemd-resolved to which /etc/resolv.conf links.

    @property
    def directory(self) -> Path:
        """Return the directory of all built files, which callers must not modify."""
        return image.BUILD / f"stock-{self.release}"

    @property
    def disk(self) -> Path:
        """Return the path of the bootable disk image."""
        return self.directory / "disk.img"

    @property
    def tree(self) -> Path:
        """Return the directory with the files of the root filesystem."""
        return self.directory / "tree"

    @property
    def repository(self) -> Path:
        """Return the directory of a flat Debian repository with the packages AVAILABLE."""
        return self.directory / "repository"

    def require(self) -> None:
        """Raise `image.LabUnavailableError` unless this host can boot an up-to-date build of the image."""
        image.require()
        if reason := unsupported_reason():
            raise image.LabUnavailableError(reason)
        if not self._is_fresh():
            raise image.LabUnavailableError(
                f"Debian {self.release}'s image is not built: run `make lab-stock`"
            )

    def build(self) -> None:
        """Build the image under the build lock, unless it is up to date."""
        with image.build_lock():
            if self._is_fresh():
                return
            shutil.rmtree(self.directory, ignore_errors=True)
            self.directory.mkdir()
            self._install()
            self._configure()
            self._write_disk()
            self._stamp.write_text(self._compute_digest())

    def _install(self) -> None:
        packages = ",".join(f"{PACKAGES} {self.packages}".split())
        options = ("--mode=root", "--variant=minbase", f"--include={packages}", "--dpkgopt=force-unsafe-io")
        hooks = (
            '--setup-hook=mkdir -p "$1/etc"; echo "do_symlinks = no" >"$1/etc/kernel-img.conf"',
            # The installation of systemd-resolved has replaced this file.
            '--customize-hook=cp --remove-destination /etc/resolv.conf "$1/etc/"',
            '--customize-hook=mkdir -p "$1/repository/partial"',
            f'--customize-hook=chroot "$1" env -u APT_CONFIG {DOWNLOAD} {AVAILABLE}',
        )
        # A private mount namespace removes mmdebstrap's mounts when it exits, even if it is killed.
        _run("unshare", "--mount", "mmdebstrap", "--quiet", *options, *hooks, self.suite, str(self.tree))
        (self.tree / "repository").rename(self.repository)
        _run("sh", "-ec", 'cd "$1"; dpkg-scanpackages . >Packages', "index", str(self.repository))

    def _configure(self) -> None:
        options = f"console=ttyS0 panic=1 {qemu.emulation_options()}"
        (kernel,) = (path.name.removeprefix("vmlinuz-") for path in self.tree.glob("boot/vmlinuz-*"))
        files = {
            **SETTINGS,
            "etc/default/grub.d/90_lab.cfg": f'GRUB_CMDLINE_LINUX="{options}"\n',
            "etc/systemd/system/lab.service": CONTROL_UNIT,
            "usr/local/lib/inside.py": debian.CONTROL_SERVER.read_text(),
            # `update-grub` needs the mounted disk, so it replaces this file only in a guest.
            "boot/grub/grub.cfg": (
                f"linux /boot/vmlinuz-{kernel} root=PARTUUID={ROOT_PARTITION} ro {options}\n"
                f"initrd /boot/initrd.img-{kernel}\nboot\n"
            ),
        }
        for name, text in files.items():
            path = self.tree / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        _run("chroot", str(self.tree), "sh", "-euc", FINISH.format(resolver=self.resolver))

    def _write_disk(self) -> None:
        """Write the partition table, the root filesystem and GRUB, without a loop device."""
        draft = self.tree / "disk.img"
        with draft.open("wb") as file:
            file.truncate(DISK_MB << 20)
        _run("chroot", str(self.tree), "sfdisk", "--quiet", "/disk.img", stdin=PARTITIONS)
        draft.rename(self.disk)
        layout = ("-E", f"offset={ROOT_OFFSET},assume_storage_prezeroed=1", "-d", str(self.tree))
        _run("mke2fs", "-q", "-F", "-t", "ext4", *layout, str(self.disk), f"{ROOT_KB}k")
        grub = self.tree / "boot/grub/i386-pc"
        boot_code = bytearray((grub / "boot.img").read_bytes()[:440])
        core = bytearray((grub / "core.img").read_bytes())
        # The boot code loads the first sector of the core, and that sector loads the others.
        struct.pack_into("<Q", boot_code, 0x5C, BOOT_SECTOR)
        struct.pack_into("<Q", core, 0x1F4, BOOT_SECTOR + 1)
        with self.disk.open("r+b") as file:
            file.write(boot_code)
            file.seek(BOOT_SECTOR * SECTOR)
            file.write(core)

    def _is_fresh(self) -> bool:
        return self._stamp.exists() and self._stamp.read_text() == self._compute_digest()

    def _compute_digest(self) -> str:
        return hashlib.sha256(Path(__file__).read_bytes() + debian.CONTROL_SERVER.read_bytes()).hexdigest()

    @property
    def _stamp(self) -> Path:
        return self.directory / "built"


IMAGES = {
    "12": StockImage("12", "bookworm", "", "resolv.conf"),
    "13": StockImage(
        "13", "trixie", "dosfstools e2fsprogs libnss-resolve linux-sysctl-defaults", "stub-resolv.conf"
    ),
}


def unsupported_reason() -> str:
    """Return the reason why this host cannot build or run the images, or "" if it can."""
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    reason = f"the stock images need {', '.join(missing)}: run `make setup-stock`" if missing else ""
    return image.unsupported_reason() or debian.unsupported_reason() or reason


def _run(*argv: str, stdin: str = "") -> None:
    subprocess.run(argv, input=stdin, text=True, check=True, timeout=BUILD_TIMEOUT_S)


if __name__ == "__main__":
    for name in sys.argv[1:] or IMAGES:
        image.build_if_possible(unsupported_reason(), IMAGES[name].build)
