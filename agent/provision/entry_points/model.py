"""The description of an entry point, and of the nodes to which it will lead."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agent.doctor.cloud import PathInterface
from recovery_kits.contract import Permission, Service

# Takes a service, an operation such as "DescribeAddresses" and its parameters. Raises StepError.
Call = Callable[..., Any]


@dataclass(frozen=True, kw_only=True)
class Nodes:
    """The nodes of a service, each identified by its address on the preferred comm path."""

    interfaces: Mapping[str, PathInterface]
    serving: Sequence[str]  # The active node, or every node if the active one is unknown.
    direct_apis: Sequence[str]  # The AWS APIs that the agents call without a proxy, such as "ec2".

    @property
    def vpc(self) -> str:
        """Return the ID of the VPC in which the service runs."""
        return self.interfaces[self.serving[0]].vpc

    def describe_serving(self) -> str:
        """Return the nodes to which an entry point may already lead, for a message."""
        return f"the service's node ({' or '.join(self.serving)})"


@dataclass(frozen=True, kw_only=True)
class EntryPoint:
    """An AWS object through which clients reach the active node, and the resource that moves it."""

    summary: str  # For example, "Elastic IP 203.0.113.7".
    identity: Mapping[str, object]  # The resource's `kit`, and the keys that select the object.
    settings: Mapping[str, object]  # The other keys of the resource.
    permissions: Sequence[Permission]
    notes: Sequence[str] = ()
    # Each is a text and a remedy. `kage aws setup` warns of them, and `kage protect` refuses.
    obstacles: Sequence[tuple[str, str]] = ()
    # A request that needs the kit's write permission but cannot have an effect in the account.
    probe: tuple[Service, str, Mapping[str, Any]]
