"""Patches that make moto handle secondary private addresses and Elastic IPs as AWS does.

Unpatched, moto leaves a moved address on both ENIs, finds ENIs only by their primary address, and associates
Elastic IPs only with the primary address. It also gives a new ENI a random address, which may be in use or
reserved.

The patches apply to the whole process and were written against moto 5.2.
"""

from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from moto.ec2.models.elastic_ip_addresses import ElasticAddress
from moto.ec2.models.elastic_network_interfaces import NetworkInterfaceBackend
from moto.ec2.responses.elastic_ip_addresses import ElasticIPAddresses
from moto.ec2.responses.elastic_network_interfaces import ElasticNetworkInterfaces

BY_ADDRESS = "addresses.private-ip-address"
_moto_assign = ElasticNetworkInterfaces.assign_private_ip_addresses
_moto_associate = ElasticIPAddresses.associate_address
_moto_create = NetworkInterfaceBackend.create_network_interface
_moto_enis = NetworkInterfaceBackend.get_all_network_interfaces


def patches() -> Iterator[tuple[type, str, Callable[..., Any] | property]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield ElasticNetworkInterfaces, "assign_private_ip_addresses", _assign
    yield NetworkInterfaceBackend, "create_network_interface", _create
    yield NetworkInterfaceBackend, "get_all_network_interfaces", _list_enis
    yield ElasticIPAddresses, "associate_address", _associate
    yield ElasticAddress, "private_ip_address", property(_private_address)


def _create(
    backend: Any,
    subnet: Any,
    private_ip_address: Any,
    private_ip_addresses: Any = None,
    *more: Any,
    **named: Any,
) -> Any:
    """Create an ENI, using the highest free address of the subnet if the request names no address.

    The highest address avoids conflicts with instances, to which moto assigns the lowest addresses.
    """
    if not private_ip_address and not private_ip_addresses:
        network = IPv4Network((backend.get_subnet(subnet) if isinstance(subnet, str) else subnet).cidr_block)
        taken = {_ip(address) for eni in backend.enis.values() for address in eni.private_ip_addresses}
        usable = (str(network[index]) for index in range(network.num_addresses - 2, 3, -1))
        private_ip_address = next(address for address in usable if address not in taken)
    return _moto_create(backend, subnet, private_ip_address, private_ip_addresses, *more, **named)


def _assign(response: Any) -> Any:
    """Assign private addresses to an ENI and remove them from any other ENI in the same subnet.

    Like AWS, reject an address outside the subnet, another ENI's primary address, and a move without
    `AllowReassignment`.
    """
    backend = response.ec2_backend
    target = backend.get_network_interface(response._get_param("NetworkInterfaceId"))
    for wanted in response._get_param("PrivateIpAddresses", []):
        if IPv4Address(wanted) not in IPv4Network(target.subnet.cidr_block):
            text = "Address does not fall within the subnet's address range"
            backend.raise_error("InvalidParameterValue", text)
        for eni in backend.enis.values():
            held = next((address for address in eni.private_ip_addresses if _ip(address) == wanted), None)
            if eni is target or held is None or eni.subnet is not target.subnet:
                continue
            if held.get("Primary"):
                backend.raise_error("InvalidParameterValue", f"{wanted} is a primary address")
            if not response._get_param("AllowReassignment", if_none=False):
                text = f"[{wanted}] assigned, but move is not allowed."
                backend.raise_error("InvalidParameterValue", text)
            eni.private_ip_addresses.remove(held)
    return _moto_assign(response)


def _list_enis(backend: Any, eni_ids: Any = None, filters: Any = None) -> Any:
    """List ENIs, matching the address filter against all their addresses, and add each address's Elastic
    IP.
    """
    filters = dict(filters or {})
    wanted = filters.pop(BY_ADDRESS, None)
    found = _moto_enis(backend, eni_ids, filters)
    for eni in found:
        for address in eni.private_ip_addresses:
            address["Association"] = next(
                (
                    {
                        "PublicIp": eip.public_ip,
                        "AllocationId": eip.allocation_id,
                        "AssociationId": eip.association_id,
                    }
                    for eip in backend.addresses
                    if eip.eni is eni and eip.private_ip_address == _ip(address)
                ),
                None,
            )
    return [eni for eni in found if wanted is None or {*map(_ip, eni.private_ip_addresses)} & {*wanted}]


def _associate(response: Any) -> Any:
    """Associate an Elastic IP with the requested private address, displacing any other Elastic IP on that
    address.
    """
    if not {"AllocationId", "NetworkInterfaceId"} <= response._get_params().keys():
        return _moto_associate(response)
    backend, private = response.ec2_backend, response._get_param("PrivateIpAddress")
    eni = backend.get_network_interface(response._get_param("NetworkInterfaceId"))
    if private and private not in map(_ip, eni.private_ip_addresses):
        text = f"{eni.id} doesn't have the private address {private}"
        backend.raise_error("InvalidParameterValue", text)
    result = _moto_associate(response)
    (new,) = backend.address_by_allocation([response._get_param("AllocationId")])
    new.private = private
    for old in backend.addresses:
        if old is not new and old.eni is eni and old.private_ip_address == new.private_ip_address:
            old.eni = old.association_id = None
    return result


def _private_address(eip: Any) -> str | None:
    """Return the private address that an Elastic IP is associated with, which defaults to the ENI's primary
    address.
    """
    if eip.eni is None:
        return None
    return str(getattr(eip, "private", None) or eip.eni.private_ip_address)


def _ip(described: dict[str, Any]) -> str:
    return str(described["PrivateIpAddress"])
