"""The choice of subnets and CIDR blocks for a VPC of which a configuration names only some addresses."""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, collapse_addresses

from agent.mock.errors import MockError

MAX_RANGES = 5  # The CIDR blocks that a VPC may have.
SPARE_HOST = 10  # The position of the host in a spare subnet.


class Subnets:
    """An allocator of subnets that contain the nodes' addresses, but no destination of a route."""

    def __init__(
        self,
        hosts: Collection[IPv4Address],
        virtual: Collection[IPv4Address],
        destinations: Collection[IPv4Network],
    ) -> None:
        self._taken = {*hosts, *virtual}
        # A destination such as 0.0.0.0/0 includes the VPC, whose local route is more specific.
        self._outside = [network for network in destinations if not any(host in network for host in hosts)]
        self._subnets = list(dict.fromkeys(self._widest_network(host, 24) for host in hosts))

    def locate(self, host: IPv4Address) -> IPv4Interface:
        """Return the address of a host with the prefix length of its subnet."""
        subnet = next(subnet for subnet in self._subnets if host in subnet)
        return IPv4Interface((host, subnet.prefixlen))

    def gateway(self, host: IPv4Interface) -> IPv4Interface:
        """Return the lowest address in the subnet of `host` that the configuration does not use."""
        address = next(address for address in host.network.hosts() if address not in self._taken)
        return IPv4Interface((address, host.network.prefixlen))

    def add_spare(self) -> IPv4Interface:
        """Allocate an unused subnet, if possible near the first node, and return an address in it."""
        used = [*self._subnets, *self._outside, *map(IPv4Network, self._taken)]
        for block in (self._subnets[0].supernet(new_prefix=16), IPv4Network("100.64.0.0/16")):
            for subnet in list(block.subnets(new_prefix=24))[1:]:
                if not any(subnet.overlaps(network) for network in used):
                    self._subnets.append(subnet)
                    return IPv4Interface((subnet[SPARE_HOST], subnet.prefixlen))
        raise MockError("the mock VPC has no room for another subnet", "use fewer route tables")

    def ranges(self) -> tuple[IPv4Network, ...]:
        """Return CIDR blocks that contain all subnets."""
        blocks = {self._widest_network(subnet[1], 16) for subnet in self._subnets}
        if len(blocks) > MAX_RANGES:
            found = ", ".join(map(str, collapse_addresses(blocks)))
            raise MockError(
                f"the addresses need more than the {MAX_RANGES} CIDR blocks of a VPC: {found}",
                "choose virtual IP addresses outside the range of the VPC",
            )
        return tuple(sorted(blocks))

    def _widest_network(self, host: IPv4Address, min_length: int) -> IPv4Network:
        for length in range(min_length, 29):  # AWS has no smaller subnet than /28.
            network = IPv4Network((host, length), strict=False)
            inside = [destination for destination in self._outside if destination.overlaps(network)]
            if not inside and (min_length < 24 or host not in (network[0], network[-1])):
                return network
        smallest = IPv4Network((host, 28), strict=False)
        if inside := [destination for destination in self._outside if destination.overlaps(smallest)]:
            raise MockError(
                f"the destination {inside[0]} is in the subnet of the node at {host}",
                "choose a virtual IP address outside the range of the VPC",
            )
        raise MockError(
            f"{host} is the first or last address of every subnet that the mock VPC can have",
            "run the demo with a copy of the file that has another address",
        )
