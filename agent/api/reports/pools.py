"""The API's status reports on managed pools and health policies, and the operator's pool commands."""

import msgspec

from agent.plan.pools.maintenance import PoolMaintenance


class InstanceView(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a pool's instance on one of the nodes that may run it."""

    node: str
    belongs: bool  # whether an instance is assigned to this node
    state: str  # "up", "starting", "stopping", "down", "failed", or "lost" if the node is unreachable
    stopped: bool = False  # whether an operator stopped the instance on this node only
    why: str = ""  # the reason for a failure
    output: str = ""  # the output of the application, script or check with which `why` ends
    cpu: float | None = None  # None if unknown, as on an unreachable node
    memory_free_mib: int | None = None  # None if unknown, as on an unreachable node
    member: str = ""  # its backend name in the load balancers; "" if it is in none
    drain: str = ""  # the stage of the instance's drain: "sessions", "requests" or "done"; "" if none
    in_maintenance: bool = False  # whether the worker is in maintenance


class PoolShown(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a managed pool and its instances, as returned by the API."""

    name: str
    mode: str  # "automatic", "supervised", "manual"
    least: int
    most: int
    instances: list[InstanceView]
    stopped: bool = False  # whether an operator stopped the pool
    load: float | None = None  # as a fraction of the instances' capacity; None if unknown
    rolling: str = ""  # the progress of a rolling update, or why it halted
    left: int = 0  # the number of nodes that the rolling update has yet to process
    halted: bool = False
    planned_by: str = ""  # the coordinator node; "" if there is none, in which case nothing is changed
    maintenance: PoolMaintenance | None = None


class PolicyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one pool instance or hierarchy under one health policy."""

    policy: str
    name: str  # the name of the pool or hierarchy
    node: str
    breached: bool
    restarts: int  # restarts by this policy since this node started to monitor it


class MonitoringStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the pools and health policies that one node monitors itself."""

    pools: list[PoolShown] = []  # empty unless this node is the coordinator
    policies: list[PolicyStatus] = []


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's command for a managed pool."""

    pool: str
    # "start", "stop", "mode", "roll" or "end-roll". With "hierarchy-out", `pool` names a hierarchy that `kage
    # out-of-service --all` stops. "maintenance" applies to the worker `node` if `pool` is empty.
    do: str
    node: str | None = None  # restricts the command to the instance on this node
    mode: str | None = None
    for_s: float | None = None  # for maintenance, 0 ends it and None keeps its end or uses the default
    program: str = ""  # for a rolling update: the program to run between stopping and starting an instance
    settle_s: float = 60.0  # for a rolling update: how long each restarted instance must stay up
    with_all: bool = False  # part of `kage stop --all`, so `kage start --all` starts it again
    term: int = 0  # for "hierarchy-out": the hierarchy's term once it has stopped
    user: str = ""  # the operator's name; "" if unknown
    why: str = ""  # for maintenance: the operator's reason
    vacate: bool = False  # for maintenance: stop the pool's instances, or move the worker's elsewhere
