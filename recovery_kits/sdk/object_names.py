"""Names for what resources touch, so that two kits that touch the same thing call it the same."""

from __future__ import annotations

import os
import posixpath
from ipaddress import IPv4Address, IPv6Address

from agent.core.model import Thing


def address_on_node(address: IPv4Address | IPv6Address) -> Thing:
    """An address that one node at a time answers on."""
    return Thing(f"address {address}")


def address_in_vpc(address: IPv4Address | IPv6Address) -> Thing:
    """An address as AWS assigns it to one ENI at a time; the node answers on it by a resource of its own."""
    return Thing(f"AWS's assignment of {address}")


_DEVICE_TAGS = ("LABEL", "UUID", "PARTLABEL", "PARTUUID")


def device_on_node(name: str) -> Thing:
    """A block device, by the path that a tag such as `UUID=…` stands for."""
    tag, is_tag, value = name.partition("=")
    if is_tag and tag in _DEVICE_TAGS:
        name = f"/dev/disk/by-{tag.lower()}/{value.strip(chr(34))}"
    return Thing(f"device {posixpath.normpath('/' + name.lstrip('/'))}", local=True)


def device_itself(path: str) -> Thing:
    """The block device that a path below /dev leads to, on this host and now; for `Kit.touches_here`."""
    return device_on_node(os.path.realpath(path))
