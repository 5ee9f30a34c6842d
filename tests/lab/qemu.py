"""The QEMU command line for a guest, and a client for QEMU's monitor.

Guests always use emulation (TCG), because the lab also runs inside virtual machines, where nested KVM hangs.
"""

import json
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.lab import image, tsc
from tests.machines.machine import PROJECT

MEMORY_MB = 512
# These features speed up a real CPU but slow down an emulated one. With AVX, hashes and ciphers take 50 %
# longer. With ERMS, the kernel copies memory byte by byte, which is ten times slower.
CPU = "max,-avx,-avx2,-erms,-fsrm"
MONITOR_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class Card:
    """A guest's network card, and the tap device behind it. The guest names its cards eth0, eth1, … in
    order.
    """

    device: str
    tap: str
    mac: str


@dataclass(frozen=True)
class Sockets:
    """The paths of the Unix sockets through which a guest's QEMU process reaches the host-side services."""

    root: Path  # virtiofsd
    control: Path
    monitor: Path
    disks: Mapping[str, Path]  # Serial number -> NBD socket. `init.sh` identifies the disks by their order.


def virtiofsd_argv(path: Path) -> tuple[str, ...]:
    """Return the command for virtiofsd, which shares the host's root with a guest and exits together with
    QEMU.
    """
    options = ("source=/", "cache=always", "sandbox=chroot", "log_level=err", "max_idle_threads=2")
    return (
        image.VIRTIOFSD,
        "-f",
        f"--socket-path={path}",
        *(word for option in options for word in ("-o", option)),
    )


def qemu_argv(
    name: str, sockets: Sockets, cards: tuple[Card, ...], console: Path, boot: Path = image.BUILD
) -> tuple[str, ...]:
    """Return the QEMU command for a guest. QEMU exits when the guest reboots; `init.sh` assembles the
    root. The directory `boot` has the kernel and the initramfs.
    """
    return (
        *("qemu-system-x86_64", "-name", name, "-nodefaults", "-no-user-config", "-display", "none"),
        *("-M", "q35,accel=tcg,memory-backend=memory", "-cpu", CPU, "-m", str(MEMORY_MB), "-no-reboot"),
        *("-object", f"memory-backend-memfd,id=memory,size={MEMORY_MB}M,share=on"),
        *("-kernel", str(boot / image.KERNEL.name), "-initrd", str(boot / image.INITRAMFS.name)),
        *("-append", _kernel_options(name), "-serial", f"file:{console}"),
        *("-chardev", f"socket,id=root,path={sockets.root}"),
        *("-device", "vhost-user-fs-pci,chardev=root,tag=host,queue-size=256"),
        *("-chardev", f"socket,id=control,path={sockets.control}"),
        *("-device", "virtio-serial-pci", "-device", "virtserialport,chardev=control,name=lab"),
        *("-chardev", f"socket,id=monitor,path={sockets.monitor}", "-mon", "chardev=monitor,mode=control"),
        *(word for card in cards for word in _card(card)),
        *(word for serial, path in sockets.disks.items() for word in _disk(serial, path)),
        *_tools(),
    )


def emulation_options() -> str:
    """Return the kernel options that keep an emulated guest fast, and its clock right."""
    quick = "quiet mitigations=off nokaslr random.trust_cpu=on cryptomgr.notests"
    clock = f"tsc=reliable tsc_early_khz={tsc.khz()}"
    # Otherwise the kernel mistakes an overloaded host for a broken timer and panics.
    no_timer_check = "no_timer_check"
    # Without ASLR, QEMU translates each shared library once instead of once per process.
    no_aslr = "norandmaps"
    return f"{quick} {clock} {no_aslr} {no_timer_check}"


def _kernel_options(name: str) -> str:
    return f"console=ttyS0 panic=1 {emulation_options()} lab.name={name} lab.project={PROJECT}"


def _card(card: Card) -> tuple[str, ...]:
    tap = f"tap,id={card.device},ifname={card.tap},script=no,downscript=no"
    device = f"virtio-net-pci,id=card-{card.device},netdev={card.device},mac={card.mac},romfile="
    return ("-netdev", tap, "-device", device)


def _disk(serial: str, path: Path) -> tuple[str, ...]:
    server = {"type": "unix", "path": str(path)}
    disk = {"driver": "nbd", "node-name": serial, "server": server}
    device = (
        # By default, QEMU pauses the guest when the disk is full.
        f"virtio-blk-pci,drive={serial},serial={serial},werror=report"
    )
    return ("-blockdev", json.dumps(disk), "-device", device)


def _tools() -> tuple[str, ...]:
    # The image is shared, and User-Mode Linux guests hold a lock on it.
    file = {"driver": "file", "filename": str(image.TOOLS), "locking": "off"}
    disk = {"driver": "raw", "node-name": "tools", "read-only": True, "file": file}
    return ("-blockdev", json.dumps(disk), "-device", "virtio-blk-pci,drive=tools,serial=tools")


class Monitor:
    """A client for the QEMU Machine Protocol (QMP). A command that QEMU rejects raises RuntimeError."""

    def __init__(self, listener: socket.socket) -> None:
        self._socket, _ = listener.accept()
        self._socket.settimeout(MONITOR_TIMEOUT_S)
        self._lines = self._socket.makefile("rb")
        self._lines.readline()  # Skip the greeting.
        self.execute("qmp_capabilities")

    def set_link(self, device: str, *, up: bool) -> None:
        """Set the link of a guest's network card up or down."""
        self.execute("set_link", name=f"card-{device}", up=up)

    def close(self) -> None:
        """Close the connection to QEMU's monitor."""
        self._lines.close()
        self._socket.close()

    def execute(self, command: str, **arguments: Any) -> None:
        """Run a command, and wait for its response."""
        self._socket.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
        while line := self._lines.readline():
            response = json.loads(line)
            if "error" in response:
                raise RuntimeError(f"{command}: {response['error']}")
            if "return" in response:
                return  # Any earlier lines were asynchronous events.
        raise RuntimeError(f"{command}: QEMU exited before it responded")
