"""The files and sockets of one HAProxy instance, to which its configuration refers."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class ProxyInstance:
    """The file paths and cluster identity of one HAProxy instance on this node."""

    directory: Path  # The directory for this instance's generated files and sockets.
    frontend: str  # The name of the frontend, which is the resource's tag.
    cluster: str = ""
    peers: Mapping[str, str] = field(default_factory=dict)  # The address of each node of the hierarchy.

    @property
    def configuration(self) -> Path:
        """Return the path of the generated HAProxy configuration file."""
        return self.directory / "haproxy.cfg"

    @property
    def state(self) -> Path:
        """Return the path of the server state file, which preserves the backends' states across a reload."""
        return self.directory / "state"

    @property
    def peer_key(self) -> Path:
        """Return the path of the certificate and key with which this HAProxy authenticates to its peers."""
        return self.directory / "peer.pem"

    @property
    def trusted_peers(self) -> Path:
        """Return the path of the certificates that this HAProxy accepts from its peers on other nodes."""
        return self.directory / "peers.pem"

    @property
    def certificates(self) -> Path:
        """Return the directory with the validated certificates that HAProxy presents to clients."""
        return self.directory / "certificates"

    @property
    def certificate_list(self) -> Path:
        """Return the path of the `crt-list`, which assigns the certificates to host names."""
        return self.directory / "crt-list"

    @property
    def rules(self) -> Path:
        """Return the path of the map file with the state of each rule and the generation of each cache."""
        return self.directory / "rules"

    @property
    def admin_socket(self) -> Path:
        """Return the path of the admin socket for HAProxy's Runtime API."""
        return self.directory / "orders"

    @property
    def master_socket(self) -> Path:
        """Return the path of the socket of HAProxy's master process, which performs reloads."""
        return self.directory / "master"
