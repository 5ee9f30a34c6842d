"""Asks the local segment whether another host already has an address."""

from __future__ import annotations

import json
import socket
import time
from contextlib import suppress
from ipaddress import ip_interface

from agent.api.requests.hosts import HostError
from agent.config.model import Address
from agent.guided.hosts import system

REPLY_TIMEOUT_S = 1.5  # The kernel repeats its request after one second.
_DISCARD_PORT = 9


def find_holder(address: Address, device: str) -> str | None:
    """Return the MAC address that answers for `address` in a subnet of `device`.

    Return None if nobody answers, if this host has the address, or if the segment cannot be asked.
    """
    with suppress(HostError, OSError):
        (link,) = json.loads(system.run("ip", "-json", "address", "show", "dev", device))
        own = [ip_interface(f"{item['local']}/{item['prefixlen']}") for item in link["addr_info"]]
        if any(address == item.ip for item in own) or not any(address in item.network for item in own):
            return None
        selector = ("to", str(address), "dev", device)
        system.run("ip", "neighbor", "flush", *selector)  # The cache may name a former holder.
        with socket.socket(
            socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
        ) as sock:
            sock.sendto(b"", (str(address), _DISCARD_PORT))
        time.sleep(REPLY_TIMEOUT_S)
        for entry in json.loads(system.run("ip", "-json", "neighbor", "show", *selector, "nud", "reachable")):
            return str(entry["lladdr"])
    return None
