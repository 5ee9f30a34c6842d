"""Parsing of the Elastic IP addresses in an EC2 DescribeAddresses response."""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Any


@dataclass(frozen=True)
class Address:
    """An Elastic IP address and its current association."""

    public: str
    allocation: str
    domain: str  # "vpc", except for a legacy EC2-Classic address.
    interface: str  # The ID of the associated ENI, or "" if the address is not associated.
    private: str  # The private address of that ENI to which AWS translates the Elastic IP.

    def describe_mismatch(self, interface: str, private: IPv4Address | None) -> str | None:
        """Describe how the association differs from the expected one, or return None if it matches.

        The Elastic IP must be associated with the ENI `interface` and, if `private` is given, with that
        private address.
        """
        if not self.interface:
            return f"{self.public} is not associated with any ENI"
        if self.interface != interface:
            return f"{self.public} is associated with {self.interface} instead of {interface}"
        if private and self.private != str(private):
            return f"{self.public} is associated with {self.private} on {self.interface} instead of {private}"
        return None


def parse_address(described: Mapping[str, Any]) -> Address:
    """Parse one address of a DescribeAddresses response."""
    return Address(
        public=described["PublicIp"],
        allocation=described.get("AllocationId", ""),
        domain=described.get("Domain", ""),
        interface=described.get("NetworkInterfaceId", ""),
        private=described.get("PrivateIpAddress", ""),
    )
