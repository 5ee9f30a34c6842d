"""Warnings about a virtual IP address that does not match the routes of its hierarchy.

With a mistyped address, every action and health check succeeds, but clients cannot reach the service.
"""

from collections.abc import Iterable, Iterator

from agent.config.resolve.hierarchies import HierarchyDraft


def notes(hierarchies: Iterable[HierarchyDraft]) -> Iterator[str]:
    """Yield a warning for each pair of an unrouted virtual address and a route that matches no address."""
    for hierarchy in hierarchies:
        resources = hierarchy.resources.values()
        addresses = [(resource.tag, address) for resource in resources for address in resource.answers_on]
        networks = [(resource.tag, network) for resource in resources for network in resource.leads]
        for tag, address in addresses:
            if any(address in network for _, network in networks):
                continue
            for route_tag, network in networks:
                if address.version == network.version and not any(other in network for _, other in addresses):
                    yield (
                        f"{tag} has the address {address}, but {route_tag} routes {network} to the node, so "
                        "clients cannot reach the service at either address. Use "
                        "the same address in both resources."
                    )
