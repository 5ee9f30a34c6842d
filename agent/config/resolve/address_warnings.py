"""Whether clients reach a hierarchy's addresses: where one is mistyped, every action and check works."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from agent.config.resolve.hierarchies import HierarchyDraft


def notes(hierarchies: Iterable[HierarchyDraft]) -> Iterator[str]:
    """Each address to which nothing leads, beside each resource that leads here what no other answers on."""
    for hierarchy in hierarchies:
        resources = hierarchy.resources.values()
        addresses = [(each.tag, address) for each in resources for address in each.answers_on]
        networks = [(each.tag, network) for each in resources for network in each.leads]
        for tag, address in addresses:
            if any(address in network for _, network in networks):
                continue
            for way, network in networks:
                if address.version == network.version and not any(one in network for _, one in addresses):
                    yield (
                        f"{tag} has the address {address}, and {way} leads {network} here: clients can "
                        "reach neither. Write the same address in both."
                    )
