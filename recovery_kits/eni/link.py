"""Lookup of an ENI's local network device by its MAC address.

Invariants:
- Only files under /sys are read, so the lookup cannot block on the network or on a disk.
"""

from dataclasses import dataclass
from pathlib import Path

from recovery_kits.linux.exhaustion import is_resource_exhaustion, list_matching

IFF_UP = 1  # See netdevice(7).


@dataclass(frozen=True)
class EniDevice:
    """The local network device of an ENI. `up` is its administrative state, regardless of carrier."""

    name: str
    up: bool


def find_link(root: Path, mac: str) -> EniDevice | None:
    """Return the hardware network device that has the MAC address `mac`, or None.

    Bridges and VLANs that inherit the address are ignored. Raises OSError if the host is out of memory or
    file descriptors.
    """
    for folder in list_matching(root / "sys/class/net", "*"):
        try:
            if (folder / "address").read_text().strip() != mac or not (folder / "device").exists():
                continue
            return EniDevice(folder.name, bool(int((folder / "flags").read_text(), 16) & IFF_UP))
        # The device has disappeared, or the entry is not a device (bonding_masters).
        except OSError as error:
            if is_resource_exhaustion(error):
                raise
    return None
