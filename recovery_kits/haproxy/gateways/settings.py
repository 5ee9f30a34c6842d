"""The fixed settings of self-balancing, and the parameters that it requires."""

from collections.abc import Iterable
from ipaddress import ip_address

from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Pool
from agent.config.toml.host_port import HostPort

MAX_SEGMENT_BYTES = 1410  # With the headers of TCP, IPv4 and VXLAN, such a segment fills 1,500 bytes.


def check_self_balancing(listen: Iterable[HostPort], pool: Pool) -> None:
    """Raise BadParameter unless a load balancer with these settings can spread its connections."""
    for endpoint in listen:
        address = ip_address(endpoint.host)
        if address.version != 4 or address.is_unspecified or address.is_loopback:
            raise BadParameter(
                "listen",
                f"self_balancing requires a virtual IPv4 address, but got {endpoint.host}. Name that "
                "address, or remove self_balancing.",
            )
    for served in pool.with_others:
        if served.settings.balance == "first-alive":
            raise BadParameter(
                "self_balancing",
                f'the pool {served.name} has balance = "first-alive", but the gateways could select '
                "different backends at the same time. Remove self_balancing, or change the pool's `balance`.",
            )
    if pool.settings.forward != "proxy":
        raise BadParameter(
            "self_balancing",
            f"the pool {pool.name} forwards packets, so there is no work for other gateways. Remove "
            "self_balancing or the pool's `forward`.",
        )
