"""The configuration of a managed pool, and the reported state of the nodes that can run its instances."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.core.text.phrases import Text


class Mode(Enum):
    """The placement mode of a pool, which determines who decides where its instances run."""

    AUTOMATIC = "automatic"  # the coordinator decides
    SUPERVISED = "supervised"  # the coordinator proposes and an operator approves
    MANUAL = "manual"  # an operator decides


@dataclass(frozen=True, kw_only=True)
class PoolSpec:
    """The settings of a managed pool, from a `[pool.NAME]` table of the configuration."""

    hierarchy: Hierarchy  # the resources of one instance; its `nodes` are those that may run an instance
    least: int = 1  # the minimum number of instances
    most: int = 1  # the maximum number of instances
    mode: Mode = Mode.AUTOMATIC
    memory_mib: int = 0  # the memory that one instance needs
    after: tuple[HierarchyId, ...] = ()  # instances start only while these hierarchies are in service
    # The minimum interval between load-driven changes; None derives it from the start time.
    change_every_ms: int | None = None
    answer_within_ms: int = 900_000  # a proposal without a response is rejected after this time
    # How long a rolling update waits for an instance to serve clients; None derives it from the resources.
    roll_health_timeout_ms: int | None = None

    @property
    def name(self) -> HierarchyId:
        """Return the pool's name, which is also the name of its instance's hierarchy on each node."""
        return self.hierarchy.name

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """Return the nodes that may run an instance, in configuration order."""
        return self.hierarchy.nodes


class InstanceState(Enum):
    """The state of a pool's instance on one node."""

    UP = "up"
    STARTING = "starting"
    STOPPING = "stopping"
    DOWN = "down"
    FAILED = "failed"  # failed, and local recovery did not help
    UNKNOWN = "unknown"  # the agent has not checked it yet, or does not have the pool configured


@dataclass(frozen=True, kw_only=True)
class Worker:
    """The last reported state of a node that may run pool instances."""

    node: NodeId
    heard: bool = True  # whether the node has reported recently
    silent_ms: int = 0  # time since its last report
    zone: str = ""  # availability zone; "" if unknown
    cpu: float | None = None  # one-minute average load of all cores, from 0 to 1; None if unknown
    # Each pool's part of `cpu`, where known.
    shares: Mapping[HierarchyId, float] = field(default_factory=dict)
    memory_free_mib: int | None = None
    resting: bool = False  # in maintenance: it gets no new instances and keeps its existing ones
    vacates: bool = False  # in maintenance with `--move`: its instances move to other workers
    instances: Mapping[HierarchyId, InstanceState] = field(default_factory=dict)
    why: Mapping[HierarchyId, Text] = field(default_factory=dict)  # the reason for each failed instance
    # The duration of each pool's last start.
    starts_ms: Mapping[HierarchyId, int] = field(default_factory=dict)
