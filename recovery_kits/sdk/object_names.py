"""Standard names for the objects that resources manage, for use in `Kit.touches` and `Kit.touches_here`.

The agent detects conflicts by comparing names, so all kits must use the same name for the same object.
"""

import os
import posixpath
from ipaddress import IPv4Address, IPv6Address

from agent.core.model import Thing


def address_on_node(address: IPv4Address | IPv6Address) -> Thing:
    """Return the managed object (`Thing`) for an IP address that is configured on one node at a time."""
    return Thing(f"address {address}")


def address_in_vpc(address: IPv4Address | IPv6Address) -> Thing:
    """Return the managed object (`Thing`) for AWS's assignment of an IP address to one ENI at a time.

    Configuring the address in the operating system is a separate resource, which uses `address_on_node`.
    """
    return Thing(f"AWS's assignment of {address}")


_DEVICE_TAGS = ("LABEL", "UUID", "PARTLABEL", "PARTUUID")


def device_on_node(name: str) -> Thing:
    """Return the node-local managed object (`Thing`) for a block device.

    `name` is a path or a tag such as `UUID=…`. A tag is converted to its path under /dev/disk. Symbolic links
    are not resolved.
    """
    tag, is_tag, value = name.partition("=")
    if is_tag and tag in _DEVICE_TAGS:
        name = f"/dev/disk/by-{tag.lower()}/{value.strip(chr(34))}"
    return Thing(f"device {posixpath.normpath('/' + name.lstrip('/'))}", local=True)


def device_itself(path: str) -> Thing:
    """Return the managed object (`Thing`) for the block device that `path` currently resolves to on this
    host.

    The function follows symbolic links under /dev, so use it in `Kit.touches_here`.
    """
    return device_on_node(os.path.realpath(path))
