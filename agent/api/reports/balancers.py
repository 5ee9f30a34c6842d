"""Report types for the backend pools of load balancers.

A load balancer's kit reports a JSON object in the format of `PoolDetails`. Every top-level key is optional,
and unknown keys are ignored. The additional key `others` lists, in the same format, the pools to which rules
route requests.
"""

import msgspec

from agent.plan.pools.gateways import GatewayView

BALANCERS = ("haproxy",)  # Recovery kits that have a backend pool.
MEMBER_STATES = ("up", "down", "closing", "draining", "drained")


def has_address(backend: str, address: str) -> bool:
    """Return whether `address`, with or without a port, identifies the backend with the name `backend`."""
    return address.replace("[", "").replace("]", "") in {backend, backend.rpartition(":")[0]}


def describe_node_error(node: str, error: str) -> str:
    """Return `error` with the node's name in front, unless it already starts with that name."""
    return error if error.startswith(f"{node} ") else f"{node}: {error}"


class PoolMemberView(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one backend server, as seen by the load balancer on one node."""

    name: str  # The backend's address and port.
    state: str = ""  # One of `MEMBER_STATES`. "closing" means that the backend announced its shutdown.
    weight: int = 1
    weight_percent: int = 100  # Effective percentage of `weight`, with `weights = "dynamic"`.
    under_way: int = 0  # Requests in progress.
    at_once: int = 0  # Maximum number of concurrent requests. 0 means unlimited.
    total: int = 0  # Requests since the load balancer started.
    answer_ms: int = 0  # Recent average response time.
    why: str = ""  # The reason why the backend is down.
    output: str = ""  # The backend's own text, with which `why` ends.
    drain: str = ""  # The stage of an operator's or a scale-in's drain: "sessions", "requests" or "done".


class ClassView(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of one request class on one node's load balancer, since its last reload."""

    name: str = ""  # Empty for requests that belong to no class.
    importance: int | None = None  # 1 is the highest priority.
    goal_ms: int | None = None
    goal_percentile: int = 95  # The goal is met while this percentage of the requests completes in time.
    requests: int = 0
    refused: int = 0  # Requests rejected because the queue was full.
    in_time: int = 0  # Requests answered within the goal, or within `queue_timeout` if there is no goal.
    lately_percent: int | None = None  # Percentage of the last 5 minutes' requests answered in time.
    wait_ms: int | None = None  # Mean queue time of the requests answered in the last 5 minutes.
    service_ms: int | None = None  # Their mean time from leaving the queue until the response began.


class PoolDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one backend pool, as seen by the load balancer on one node."""

    pool: str = ""
    forward: str = ""  # The pool's key: "proxy", "nat" or "direct".
    members: list[PoolMemberView] = []
    waiting: int = 0  # Queued requests that have not been assigned to a backend yet.
    is_covered: bool = False  # No backend is up, but through `fallback`, another pool serves all clients.
    # With self-balancing, the owner reports each node here, and its statistics are the sums over all nodes.
    gateways: dict[str, GatewayView] = {}
    is_standby_gateway: bool = False  # With self-balancing, the other nodes set this in their main pool.
    rules: dict[str, bool] = {}  # Whether each rule is enabled, by rule name.
    classes: list[ClassView] = []  # In configuration order, followed by the requests without a class.
    cache_mib: int = 0  # The size of the response cache, or 0 if the pool has none.
    cache_lookups: int = 0  # Requests since the last reload that did not bypass the cache.
    cache_hits: int = 0  # The lookups that the cache answered.
    # The address of an apparent HTTP proxy whose forwarding headers are dropped, "" if there is none, or None
    # if that is unknown. Only the main pool of the active load balancer has a current value.
    untrusted_proxy: str | None = None


class PoolReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one backend pool of a load balancer, as seen by each node that runs the load balancer."""

    tag: str  # The load balancer's resource tag.
    hierarchy: str
    owner: str | None  # The node that currently receives client traffic.
    nodes: dict[str, PoolDetails]  # In priority order.
    troubles: dict[str, str] = {}  # Nodes that reported no details, each with the reason.
    last_backend: str | msgspec.UnsetType = msgspec.UNSET  # Present if the owner has only this backend up.
