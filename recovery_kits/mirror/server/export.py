"""The settings of one disk server: its command-line argument and the files in its runtime directory."""

import json
import re
from dataclasses import asdict, dataclass, replace
from ipaddress import ip_address
from pathlib import Path

PEERS = "peers"  # a file in the server's directory; the first release's listener neither writes nor reads it
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


@dataclass(frozen=True, kw_only=True)
class Export:
    """The settings of a disk server: the block device, the listening addresses and the permitted clients.

    The fields are serialized on the server's command line, which agents of other releases read, so they must
    not be renamed. The constructor raises ValueError for invalid values.
    """

    name: str  # The export name that a client requests: letters, digits, `.`, `_` and `-`.
    device: str  # the block device's path
    peers: tuple[str, ...]  # The addresses that may connect, unless the peers file lists others.
    listen: tuple[str, ...]  # This node's addresses. They must exist when the listener starts.
    port: int
    mode: str = "sync"  # or "async": a flush is a barrier, and a disk error ends the connection
    undrained: str = ""  # the UUID of this leg, if the node stopped as a source with unsent writes
    tls: bool = False  # Whether TLS is required. The certificates are in the server's directory.
    # The path of a marker file that the first TLS client creates. TLS is required once it exists.
    note: str = ""

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ValueError(f"{self.name}: invalid export name")
        if not self.device.startswith("/") or "\0" in self.device:
            raise ValueError(f"{self.device}: the device must be an absolute path without NUL characters")
        if not self.peers or not self.listen:
            raise ValueError(f"{self.name}: an export needs at least one peer and one listening address")
        for address in (*self.peers, *self.listen):
            ip_address(address)

    def admits(self, address: str) -> bool:
        """Return whether `address` is one of the peer addresses that may connect."""
        return ip_address(address) in map(ip_address, self.peers)

    def admits_now(self, directory: Path, address: str) -> bool:
        """Return whether the peers file lists this address. An unreadable file admits no client."""
        try:
            return replace(self, peers=read_peers(directory) or self.peers).admits(address)
        except OSError, ValueError:
            return False

    @property
    def without_optional_tls(self) -> Export:
        """Return this export without optional TLS (`note`), which is how the first release serves it."""
        return replace(self, note="")

    def to_json(self) -> str:
        """Serialize the export as JSON for the server's command line.

        An empty `note` is omitted, so that the text also identifies a running server of the first release.
        """
        fields = asdict(self)
        if not self.note:
            del fields["note"]
        return json.dumps(fields)


def write_peers(directory: Path, peers: tuple[str, ...]) -> None:
    """Atomically replace the peers file, which lists the addresses that may connect. Raises OSError."""
    new = directory / f"{PEERS}.new"
    new.write_text(" ".join(peers))
    new.replace(directory / PEERS)


def read_peers(directory: Path) -> tuple[str, ...] | None:
    """Return the addresses in the disk server's peers file, or None if the file is missing.

    Raises OSError.
    """
    try:
        return tuple((directory / PEERS).read_text().split())
    except FileNotFoundError:
        return None
