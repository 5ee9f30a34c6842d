"""Determines whether an IP address is configured on this host."""

import errno
import os
import socket
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

_IPV6_ADDRESSES = Path("/proc/thread-self/net/if_inet6")


def is_local(address: IPv4Address | IPv6Address) -> bool:
    """Return whether `address` is a wildcard address or is currently configured on this host.

    A successful bind is not sufficient, because the sysctl `ip_nonlocal_bind` permits any address. Raise
    OSError if the test cannot be made, for example when the process is out of file descriptors.
    """
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            if address.version == 4:
                # The kernel looks up the interface that has this address, and fails if there is none.
                sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, address.packed)
            else:
                sock.bind((str(address), 0))
        except OSError as error:
            # The kernel checks the address first, so EADDRINUSE only means that no port is free.
            if error.errno != errno.EADDRINUSE:
                return False
    if address.version == 4 or address.is_unspecified:
        return True
    # Each line starts with one address in hexadecimal, and ends with an interface's name in any encoding.
    lines = _IPV6_ADDRESSES.read_bytes().split(b"\n")
    return any(line.startswith(address.packed.hex().encode()) for line in lines)


def require_local(address: IPv4Address | IPv6Address) -> None:
    """Raise OSError with EADDRNOTAVAIL if `address` is not local, as a bind does by default."""
    if not is_local(address):
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
