"""What people see of pools that the cluster runs, and what they order."""

from __future__ import annotations

import msgspec


class InstanceView(msgspec.Struct, frozen=True, kw_only=True):
    """One node that may run an instance."""

    node: str
    belongs: bool  # an instance belongs there
    state: str  # "up", "starting", "stopping", "down", "failed"; "lost": the node isn't heard
    stopped: bool = False  # there alone, by an operator
    why: str = ""  # it failed
    cpu: float | None = None
    memory_free_mib: int | None = None
    member: str = ""  # what load balancers call it; "": none has it


class PoolShown(msgspec.Struct, frozen=True, kw_only=True):
    """A pool that the cluster runs."""

    name: str
    mode: str  # "automatic", "supervised", "manual"
    least: int
    most: int
    instances: list[InstanceView]
    stopped: bool = False  # by an operator
    load: float | None = None  # of what its instances can do; None: unknown
    rolling: str = ""  # how far a rolling change is, or where it halted
    left: int = 0  # nodes that it has yet to go through
    halted: bool = False
    planned_by: str = ""  # "": nobody plans now, and all goes on as it is


class PolicyShown(msgspec.Struct, frozen=True, kw_only=True):
    """What a health policy says of one thing that it is about."""

    policy: str
    name: str  # of a pool or a hierarchy
    node: str
    breached: bool
    restarts: int  # for it, since this node began to look


class Watched(msgspec.Struct, frozen=True, kw_only=True):
    """What one node looks after itself."""

    pools: list[PoolShown] = []  # where it plans them
    policies: list[PolicyShown] = []


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's word on a pool."""

    pool: str
    do: str  # "start", "stop", "mode", "roll", "end-roll"; "hierarchy-out": `pool` is one that stops with all
    node: str | None = None  # one instance alone
    mode: str | None = None
    for_s: float | None = None
    program: str = ""  # of a rolling change: what is run between an instance's end and its next start
    settle_s: float = 60.0  # of a rolling change: how long each new instance has to be up
    with_all: bool = False  # it stops as everything does: `kage in-service --all` starts it again
    term: int = 0  # of a hierarchy that stops with all: as it is once it has stopped
    user: str = ""  # whose word it is; "": nobody said
