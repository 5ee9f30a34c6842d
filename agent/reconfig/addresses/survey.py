"""Collects the evidence that one host has about the current users of some IP addresses."""

from collections import defaultdict
from collections.abc import Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

import msgspec
import psutil

from agent.config.model import Address
from agent.reconfig.addresses.kept import read_address_units
from agent.system.devices import AUTO, device_with_address, list_devices
from recovery_kits.ip.probe import find_holders


class AddressQuery(msgspec.Struct, frozen=True):
    """A request for the evidence about one address."""

    interface: str  # The address with its prefix length.
    device: str = ""  # The device on which to send a probe, or "" to send none.


class AddressUse(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The evidence of one node about one address."""

    is_managed: bool = False  # Whether the node's active configuration has the address.
    is_local: bool = False  # Whether a device of the host has the address.
    kept_for: str = ""  # The former hierarchy for which `kage unprotect` has kept the address on the host.
    kept_units: list[str] = []  # The units of that hierarchy.
    device: str = ""  # The device on which the node has tried a probe.
    mac: str = ""  # The host that has answered the probe.
    error: str = ""  # The reason why the probe has failed.


def survey_host(queries: Sequence[AddressQuery], own_address: str) -> dict[str, AddressUse]:
    """Return the evidence for each address, which is a key without its prefix length.

    `own_address` selects the device "auto". The call blocks, and raises OSError if it cannot read the host.
    """
    local = {address for addresses in list_devices().values() for address in addresses}
    units = list(read_address_units())
    uses = dict[str, AddressUse]()
    probes = defaultdict[str, set[Address]](set)
    networks = _read_networks()
    automatic = device_with_address(own_address) or ""
    for query in queries:
        interface = ip_interface(query.interface)
        address = str(interface.ip)
        use = uses[address] = AddressUse(is_local=address in local)
        for unit in units:
            if address in unit.addresses and (use.is_local or unit.is_enabled()):
                use.kept_for = unit.hierarchy
                use.kept_units = unit.services
        device = automatic if query.device == AUTO else query.device
        if not use.is_local and device in networks and _is_on_link(interface, networks[device]):
            use.device = device
            probes[device].add(interface.ip)
    for device, addresses in probes.items():
        try:
            for held, mac in find_holders(device, addresses).items():
                uses[str(held)].mac = mac
        except OSError as error:
            for untested in addresses:
                uses[str(untested)].error = str(error.strerror or error)
    return uses


def _is_on_link(
    interface: IPv4Interface | IPv6Interface, networks: Sequence[IPv4Interface | IPv6Interface]
) -> bool:
    """Return whether an address belongs on a link. A router may answer for any other one by proxy ARP."""
    return interface.network.num_addresses > 1 or any(interface.ip in own.network for own in networks)


def _read_networks() -> dict[str, list[IPv4Interface | IPv6Interface]]:
    """Return the addresses of each device except the loopback, with their prefix lengths."""
    networks = dict[str, list[IPv4Interface | IPv6Interface]]()
    for label, entries in psutil.net_if_addrs().items():
        networks.setdefault(label.partition(":")[0], []).extend(
            ip_interface((entry.address.partition("%")[0], int(ip_address(entry.netmask)).bit_count()))
            for entry in entries
            if entry.netmask
        )
    networks.pop("lo", None)
    return networks
