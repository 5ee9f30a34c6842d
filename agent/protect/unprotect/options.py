"""The options of `kage unprotect` and `kage cluster destroy`."""

from dataclasses import dataclass

from agent.guided.options import NodeOptions
from agent.provision.node_paths import NodePaths


@dataclass(frozen=True, kw_only=True)
class RemovalOptions(NodeOptions, NodePaths):
    """The options of both commands that return services to systemd."""

    keep_address: bool = False  # Leave the virtual address on the node that keeps the service.


@dataclass(frozen=True, kw_only=True)
class UnprotectOptions(RemovalOptions):
    """The options of `kage unprotect`."""

    name: str  # The hierarchy.


@dataclass(frozen=True, kw_only=True)
class DestroyOptions(RemovalOptions):
    """The options of `kage cluster destroy`."""

    this_node: bool = False  # Remove the cluster only from this host.
