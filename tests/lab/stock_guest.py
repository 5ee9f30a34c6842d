"""An emulated guest that boots a stock image from its own disk, on hardware that resembles EC2's Nitro."""

import json
import re
import signal
import struct
import subprocess
import uuid
from dataclasses import dataclass
from pathlib import Path

from tests.lab import qemu
from tests.lab.channel import Channel, listen
from tests.lab.disk import Disk, KeepPolicy, everything, nothing
from tests.lab.guest import Guest
from tests.lab.stock_image import DISK_MB
from tests.machines.machine import Machine, children

MEMORY_MB = 2048
FIRST_CARD_SLOT = 5  # udev names the cards after their slots: ens5, ens6.
FIRST_DATA_SLOT = 0x1D
ROOT_SLOT = 4
AMAZON_VENDOR_ID = 0x1D0F
# The offsets of fields in the NVMe specification's Identify Controller structure.
_SERIAL, _MODEL, _VENDOR_SPECIFIC = 4, 24, 3072
_OPTIONAL_COMMANDS = 256
_WRITABLE_MEMORY = re.compile(r"^(\w+)-(\w+) rw-p 0+ 00:00 0 +(?:\[heap\])?$", re.MULTILINE)


@dataclass(frozen=True)
class Volume:
    """An EBS volume, with the device name of its attachment and the disk that holds its data."""

    id: str
    device: str
    disk: Disk

    @property
    def serial(self) -> str:
        """Return the NVMe serial number."""
        return self.id.replace("-", "")


class StockGuest(Guest):
    """An EC2 instance. The disk `data` has its root filesystem.

    The caller sets `instance_id` and `volumes` before the first boot. The first volume is the root device.
    """

    def __init__(self, name: str, vpc: Machine, directory: Path, root: Path) -> None:
        super().__init__(name, vpc, directory, DISK_MB)
        subprocess.run(("cp", "--sparse=always", str(root), str(self.data.image)), check=True, timeout=300)
        self.instance_id = ""
        self.volumes: list[Volume] = []

    def boot(self, cards: tuple[qemu.Card, ...]) -> None:
        """Power on with the given network cards, without waiting for the boot to finish."""
        assert not self.on, f"{self.name} is on"
        self.power_cut()  # Clean up the host-side sockets in case the guest reset itself.
        self._up.clear()
        for volume in self.volumes:
            volume.disk.plug_in(self._path(volume.serial))
        with listen(self._path("control")) as control, listen(self._path("monitor")) as monitor:
            self._process = self._vpc.spawn(*self._build_argv(), log=f"{self.name}.qemu.log")
            self._channel = Channel(self.name, control, self._on_message)
            self._monitor = qemu.Monitor(monitor)
        for index, card in enumerate(cards):
            self.plug_in(index, card)
        (pid,) = children(self._process.nsenter_pid)
        self._send(signal.SIGSTOP)  # QEMU's memory map must not change while it is searched.
        _identify_as_ebs(pid, self.volumes)
        self.thaw()
        self._monitor.execute("cont")

    def power_cut(self, keep: KeepPolicy = nothing) -> None:
        """Cut the power of the guest and of all its volumes. A guest that is off keeps all its writes."""
        keep = keep if self._is_running() else everything
        super().power_cut(keep)
        for volume in self.volumes:
            volume.disk.unplug(keep)

    def plug_in(self, index: int, card: qemu.Card) -> None:
        """Add a network card as the interface with this device index, even while the guest runs."""
        assert self._monitor
        tap = {"type": "tap", "id": card.device, "ifname": card.tap, "script": "no", "downscript": "no"}
        self._monitor.execute("netdev_add", **tap)
        place = {"id": f"card-{card.device}", "addr": f"{FIRST_CARD_SLOT + index:x}", "romfile": ""}
        self._monitor.execute(
            "device_add", driver="virtio-net-pci", netdev=card.device, mac=card.mac, **place
        )

    def _build_argv(self) -> list[str]:
        # cloud-init recognises EC2 by the prefix of the UUID, which must equal the serial number.
        system_id = f"ec2{str(uuid.uuid5(uuid.NAMESPACE_OID, self.instance_id))[3:]}"
        argv = [
            *("qemu-system-x86_64", "-name", self.name, "-nodefaults", "-no-user-config", "-display", "none"),
            *("-M", "pc,accel=tcg", "-cpu", qemu.CPU, "-m", str(MEMORY_MB), "-no-reboot", "-S"),
            *("-smbios", "type=0,vendor=Amazon EC2", "-uuid", system_id),
            *("-smbios", f"type=1,manufacturer=Amazon EC2,product=t3.small,serial={system_id}"),
            *("-smbios", f"type=2,manufacturer=Amazon EC2,asset={self.instance_id}"),
            *("-smbios", "type=3,manufacturer=Amazon EC2,asset=Amazon EC2"),
            *("-chardev", f"file,id=console,path={self.console},append=on", "-serial", "chardev:console"),
            *("-chardev", f"socket,id=control,path={self._path('control')}"),
            *("-device", "virtio-serial-pci,addr=3", "-device", "virtserialport,chardev=control,name=lab"),
            *("-chardev", f"socket,id=monitor,path={self._path('monitor')}"),
            *("-mon", "chardev=monitor,mode=control"),
        ]
        for index, volume in enumerate(self.volumes):
            server = {"type": "unix", "path": str(self._path(volume.serial))}
            place = f"addr={FIRST_DATA_SLOT + index:x}" if index else f"addr={ROOT_SLOT},bootindex=0"
            argv += ("-blockdev", json.dumps({"driver": "nbd", "node-name": volume.serial, "server": server}))
            argv += ("-device", f"nvme,drive={volume.serial},serial={volume.serial},{place}")
        return argv


def _identify_as_ebs(pid: int, volumes: list[Volume]) -> None:
    """Give the NVMe controllers of a paused QEMU the vendor, the model and the device name that EBS reports.

    QEMU has no option for these fields, so this function edits them in its memory. udev and amazon-ec2-utils
    then create their links as on EC2. The controllers also stop offering shadow doorbells, with which an
    emulated guest can wait for a request forever.
    """
    pending = {volume.serial.encode().ljust(20) + b"QEMU NVMe Ctrl": volume for volume in volumes}
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        for region in _WRITABLE_MEMORY.findall(Path(f"/proc/{pid}/maps").read_text()):
            start, end = (int(address, 16) for address in region)
            if end - start >= MEMORY_MB << 20:  # This is the guest's memory.
                continue
            memory.seek(start)
            content = memory.read(end - start)
            for signature in [signature for signature in pending if signature in content]:
                fields = {
                    0: struct.pack("<HH", AMAZON_VENDOR_ID, AMAZON_VENDOR_ID),
                    _MODEL: b"Amazon Elastic Block Store".ljust(40),
                    _OPTIONAL_COMMANDS: bytes(2),
                    _VENDOR_SPECIFIC: pending.pop(signature).device.encode().ljust(32),
                }
                for offset, value in fields.items():
                    memory.seek(start + content.index(signature) - _SERIAL + offset)
                    memory.write(value)
    assert not pending, f"QEMU's memory has no NVMe controller for {list(pending)}"
