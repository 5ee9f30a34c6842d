"""The optional interface with which a kit names the TCP ports of its service."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import Any


class ServesClients(ABC):
    """An additional base class for a kit whose resource accepts TCP connections from clients.

    The agent probes the ports at the hierarchy's virtual addresses, without completing a connection. Neither
    method may perform I/O.
    """

    @classmethod
    @abstractmethod
    def client_ports(cls, parameters: Any, address: IPv4Address | IPv6Address) -> Sequence[int] | None:
        """Return the ports at which the resource serves `address`, or None if only `detected_port` knows."""

    def detected_port(self) -> int | None:
        """Return the port on which the application was last found to listen on this node, if any."""
        return None
