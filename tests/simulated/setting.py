"""The parameters of the environment in which a simulated cluster runs."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from agent.core.ids import NodeId
from agent.core.model import Cluster


@dataclass(frozen=True, kw_only=True)
class Setting:
    """The clock drift, latencies and other environment parameters of a simulation. Times are simulated ms."""

    drift: Mapping[NodeId, int] = field(default_factory=dict)  # Each node's clock drift in parts per 10,000.
    # The configurations of nodes whose file or release differs from the cluster's.
    clusters: Mapping[NodeId, Cluster] = field(default_factory=dict)
    guarded: bool = True  # The self-fence timer is a guardian process if true, and a watchdog if false.
    persist_ms: int = 2  # The duration of a write to the state store.
    latency_ms: int = 1  # The one-way latency of a datagram.
    batch_ms: int = 0  # The window in which agents collect events for a batch.
    report_ms: int = 0  # The maximum delay of a report after its heartbeat. With 0, heartbeats carry it.
    mirrored: bool = False  # Hierarchies have replicated data, to which applications write.
    # Without quorum: running nodes may be partitioned, so two of them may run the same hierarchy.
    may_partition: bool = False
