"""The settings of one disk server: its command-line argument and the files in its runtime directory."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, replace
from ipaddress import ip_address
from pathlib import Path

PEERS = "peers"  # a file in the server's directory; the first release's listener neither writes nor reads it
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


@dataclass(frozen=True, kw_only=True)
class Export:
    """A device, and the nodes that may access it. The constructor raises ValueError for invalid values."""

    name: str  # letters, digits, `.`, `_` and `-`; a client asks for it
    device: str  # the block device's path
    peers: tuple[str, ...]  # addresses that may connect, until PEERS names others
    listen: tuple[str, ...]  # addresses of this node, which it must have when the listener starts
    port: int
    mode: str = "sync"  # or "async": a flush is a barrier, and a disk error ends the connection
    undrained: str = ""  # the UUID of this leg, if the node stopped as a source with unsent writes
    tls: bool = False  # TLS is required; the certificates are in the server's directory
    note: str = ""  # a file that the first TLS client creates; TLS is required once it exists

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ValueError(f"{self.name}: an export's name can't be this")
        if not self.device.startswith("/") or "\0" in self.device:
            raise ValueError(f"{self.device}: a device's path can't be this")
        if not self.peers or not self.listen:
            raise ValueError(f"{self.name}: who may connect, and where, must be said")
        for address in (*self.peers, *self.listen):
            ip_address(address)

    def admits(self, address: str) -> bool:
        """Return whether a peer has this address."""
        return ip_address(address) in map(ip_address, self.peers)

    def admits_now(self, directory: Path, address: str) -> bool:
        """Return whether the peers file lists this address. An unreadable file admits no client."""
        try:
            return replace(self, peers=read_peers(directory) or self.peers).admits(address)
        except (OSError, ValueError):
            return False

    @property
    def clear(self) -> Export:
        """The same export without optional TLS, as the first release serves it."""
        return replace(self, note="")

    def text(self) -> str:
        """Serialize the export for the command line. Without a note, the first release can read it."""
        fields = asdict(self)
        if not self.note:
            del fields["note"]
        return json.dumps(fields)


def write_peers(directory: Path, peers: tuple[str, ...]) -> None:
    """Replace the addresses that may connect. Raises OSError."""
    new = directory / f"{PEERS}.new"
    new.write_text(" ".join(peers))
    new.replace(directory / PEERS)


def read_peers(directory: Path) -> tuple[str, ...] | None:
    """Return the addresses that may connect, or None if the file does not exist. Raises OSError."""
    try:
        return tuple((directory / PEERS).read_text().split())
    except FileNotFoundError:
        return None
