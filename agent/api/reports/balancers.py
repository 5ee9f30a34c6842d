"""What people see of a load balancer's pool.

A kit tells a JSON object in the shape of `PoolDetails`; unknown keys are ignored, and any may be missing.
Pools to which rules send requests stand in its list `others`, in the same shape.
"""

from __future__ import annotations

import msgspec

BALANCERS = ("haproxy",)  # kits that have a pool
MEMBER_STATES = ("up", "down", "closing", "draining", "drained")


class PoolMemberView(msgspec.Struct, frozen=True, kw_only=True):
    """One server, as a node's balancer sees it."""

    name: str  # its address and port
    state: str = ""  # one of MEMBER_STATES; "closing": it said so itself
    weight: int = 1
    weight_percent: int = 100  # of that, with `weights = "dynamic"`
    under_way: int = 0  # requests
    at_once: int = 0  # the most of them that it gets; 0: as many as come
    total: int = 0  # of them, since the balancer began
    answer_ms: int = 0  # on average, lately
    why: str = ""  # it is down


class ClassView(msgspec.Struct, frozen=True, kw_only=True):
    """One class of requests, as a node's balancer counts it since it was loaded anew."""

    name: str = ""  # "": requests of no class
    importance: int | None = None  # 1 comes first
    goal_ms: int | None = None
    goal_percentile: int = 95  # the goal is met while this percentage is in time
    requests: int = 0
    refused: int = 0  # for a full queue
    in_time: int = 0  # answered within the goal, or `queue_within` where there is none
    lately_percent: int | None = None  # of the last 5 minutes' requests, those answered in time


class PoolDetails(msgspec.Struct, frozen=True, kw_only=True):
    """A pool, as a node's balancer sees it."""

    pool: str = ""
    members: list[PoolMemberView] = []
    waiting: int = 0  # requests that no member has yet
    rules: dict[str, bool] = {}  # which hold
    classes: list[ClassView] = []  # in the order of the file, then those of no class


class PoolReport(msgspec.Struct, frozen=True, kw_only=True):
    """One pool of one balancer, as all its nodes see it."""

    tag: str  # of the balancer
    hierarchy: str
    owner: str | None  # where clients are let in
    nodes: dict[str, PoolDetails]  # by priority
    troubles: dict[str, str] = {}  # of nodes that told nothing: why
