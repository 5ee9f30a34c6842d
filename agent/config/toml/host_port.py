"""Parsing of `host:port` endpoints such as "10.0.0.1:53", "[fd00::1]:443" or "proxy.example.com:3128"."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

_HOST_PORT = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([^\[\]:]+)):([0-9]{1,5})")
_HOST_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(?:\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*")


@dataclass(frozen=True)
class HostPort:
    """A TCP endpoint. The host is an IP address, or a host name that is resolved when it is used."""

    host: str  # An IPv6 address is stored without brackets.
    port: int

    def __str__(self) -> str:
        """Format the endpoint as `host:port`, with brackets around an IPv6 address."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_host_port(text: str) -> HostPort:
    """Parse an endpoint such as "10.0.0.1:53". Raise ValueError if the text is invalid."""
    match = _HOST_PORT.fullmatch(text)
    if match is None or not 1 <= int(match[3]) <= 65_535:
        raise ValueError(f"expected HOST:PORT with a port from 1 to 65535, but got {text!r}")
    address, name, port = match.groups()
    return HostPort(str(IPv6Address(address)) if address else _parse_host(name), int(port))


def _parse_host(text: str) -> str:
    """Validate and return an IPv4 address or host name. Text of only digits and dots must be an address."""
    if not text.strip("0123456789."):
        return str(IPv4Address(text))
    if len(text) > 253 or _HOST_NAME.fullmatch(text) is None:
        raise ValueError(f"invalid host name: {text!r}")
    return text
