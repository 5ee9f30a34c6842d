"""Reads the units with which `kage unprotect --keep-address` leaves addresses on this host.

The functions block.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from recovery_kits.systemd import guard

ADDRESS_UNIT_HEADER = "# Written by `kage unprotect --keep-address`."
_SUFFIX = "-address.service"


class AddressUnit(NamedTuple):
    """A unit that adds the addresses of a former hierarchy."""

    path: Path
    addresses: list[str]  # Without their prefix lengths.
    services: list[str]  # The units of the application.

    @property
    def hierarchy(self) -> str:
        """Return the name of the former hierarchy."""
        return self.path.name.removesuffix(_SUFFIX)

    def is_enabled(self) -> bool:
        """Return whether the unit starts at boot."""
        return (self.path.parent / "multi-user.target.wants" / self.path.name).is_symlink()


def address_unit(name: str) -> str:
    """Return the name of the unit that adds the kept addresses of a service."""
    return name + _SUFFIX


def read_address_units() -> Iterator[AddressUnit]:
    """Yield the address units of this host, whether or not they are enabled."""
    for path in filter(Path.is_file, sorted(guard.UNITS.glob(address_unit("*")))):
        text = path.read_text(errors="replace")
        if text.startswith(ADDRESS_UNIT_HEADER):
            addresses = re.findall(r"ip address replace ([^/ ]+)/", text)
            services = " ".join(re.findall(r"(?m)^Before=(.*)", text)).split()
            yield AddressUnit(path, list(dict.fromkeys(addresses)), services)
