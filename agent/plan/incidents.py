"""The incidents and operations whose consequences `kage plan` can simulate."""

from dataclasses import dataclass

from agent.core.ids import NodeId, PathId, Tag
from agent.core.messages import BringInService
from agent.core.model import Cluster


@dataclass(frozen=True)
class NodeLost:
    """A simulated incident in which a node's host loses power."""

    node: NodeId


@dataclass(frozen=True)
class PathLost:
    """A simulated incident in which a comm path fails between all nodes."""

    path: PathId


@dataclass(frozen=True)
class ResourceFailed:
    """A simulated incident in which a resource fails and cannot be recovered on its current node."""

    tag: Tag


@dataclass(frozen=True)
class NodeLeaves:
    """A simulated clean shutdown of a node's host."""

    node: NodeId


@dataclass(frozen=True)
class AgentStops:
    """A simulated clean stop of an agent, as in a package upgrade. The node's services keep running."""

    node: NodeId


@dataclass(frozen=True, kw_only=True)
class ConfigReplaced:
    """A simulated activation of a new configuration on every node."""

    cluster: Cluster
    replaced: tuple[Tag, ...]  # stopped, then started with new parameters
    removed: tuple[Tag, ...]  # stopped and no longer managed
    grown: tuple[Tag, ...]
    altered: tuple[Tag, ...]


Incident = NodeLost | PathLost | ResourceFailed | NodeLeaves | AgentStops | ConfigReplaced | BringInService
