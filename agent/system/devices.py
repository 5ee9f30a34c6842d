"""Finds a network device by its address, because its name depends on the image and the instance type."""

import socket

import psutil

AUTO = "auto"  # The value of `device` that selects the device of the node's preferred comm path.


def device_with_address(address: str) -> str | None:
    """Return the name of the local device that has an IP address, or None. Raise OSError on failure."""
    for label, entries in psutil.net_if_addrs().items():
        if any(address in {entry.address, entry.address.partition("%")[0]} for entry in entries):
            return label.partition(":")[0]  # An address label has the form "eth0:1".
    return None


def list_devices() -> dict[str, list[str]]:
    """Return each local network device, except the loopback, with its addresses that are not link-local."""
    families = (socket.AF_INET, socket.AF_INET6)
    return {
        label: [entry.address for entry in entries if entry.family in families and "%" not in entry.address]
        for label, entries in psutil.net_if_addrs().items()
        if label != "lo" and ":" not in label
    }
