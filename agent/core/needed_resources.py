"""Determines which resources of a hierarchy its clients need."""

from collections.abc import Collection, Sequence
from typing import Protocol


class ResourceRole(Protocol):
    """The settings that determine whether a resource is needed, in the model or in a status report."""

    @property
    def tag(self) -> str:
        """Return the resource's tag."""

    @property
    def depends_on(self) -> Sequence[str]:
        """Return the tags of the resource's direct dependencies."""

    @property
    def failover(self) -> bool:
        """Return whether the resource's failure can move its hierarchy."""

    @property
    def notify_only(self) -> bool:
        """Return whether the resource's failure is only reported."""

    @property
    def is_address(self) -> bool:
        """Return whether the resource only directs clients to its node."""


def includes_needed(resources: Sequence[ResourceRole], tags: Collection[str]) -> bool:
    """Return whether clients cannot be served without the resources `tags`. Dependencies come first.

    Clients need each resource that is worth a failover, and its dependencies. A `notify_only` dependency is
    exempt, because its dependent has a check of its own, unless that dependent is merely an address. A tag
    that is no longer configured counts as needed. Nothing is served if `tags` includes every resource.
    """
    if not tags:
        return False
    needed, behind_address, optional = set[str](), set[str](), set[str]()
    for resource in reversed(resources):
        if resource.failover or resource.tag in (behind_address if resource.notify_only else needed):
            needed.update(resource.depends_on)
            behind_address.update(resource.depends_on if resource.is_address else ())
        else:
            optional.add(resource.tag)
    return not optional.issuperset(tags) or all(resource.tag in tags for resource in resources)
