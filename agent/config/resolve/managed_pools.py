"""Pools whose instances the cluster runs itself, on nodes that don't vote: [pool.NAME] with `nodes`.

The same table tells a load balancer of it (`agent.config.schema.balancer_pools`): its members are those
nodes, at `port`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.resolve.comm_paths import PathDraft
from agent.config.resolve.hierarchies import HierarchyDraft, check_resources, in_order
from agent.config.resolve.pool_references import is_run_here
from agent.config.resolve.resources import Kits, read_resource
from agent.config.resolve.start_order import check_names
from agent.config.schema.balancer_pools import PoolTable
from agent.config.tables import DAY_MS, Port
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import Where
from agent.config.toml.reader import Table, parameters_of, read_known, read_one, refuse_unknown, subtables
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.pools.model import Mode, PoolSpec


@dataclass(frozen=True, kw_only=True)
class InstancesTable:
    """[pool.NAME] of a pool that the cluster runs: these keys, beside those for its balancer"""

    nodes: Annotated[
        tuple[str, ...],
        Meta(description="The workers that may run an instance, one each.", min_length=1),
    ]
    least: Annotated[int, Meta(description="How many instances run at least.", ge=1, le=1_000)] = 1
    most: Annotated[
        int | None, Meta(description="How many run at most; else as many as `nodes`.", ge=1, le=1_000)
    ] = None
    mode: Annotated[
        Mode,
        Meta(
            description="`automatic`: the cluster starts, replaces and adds instances; `supervised`: it asks "
            "an operator first; `manual`: it only repairs in place."
        ),
    ] = Mode.AUTOMATIC
    port: Annotated[
        Port | None,
        Meta(description="Where an instance answers; without it no balancer can have this pool."),
    ] = None
    memory_mib: Annotated[
        int, Meta(description="How much free memory a node must have to get an instance.", ge=0)
    ] = 0
    after: Annotated[
        tuple[str, ...],
        Meta(description="Hierarchies that must be in service before an instance starts."),
    ] = ()
    change_every_ms: Annotated[
        int | None,
        Meta(
            description="The least time between two changes that the load asks for; by default 20 times as "
            "long as an instance took to start, but between one minute and ten.",
            ge=1_000,
            le=DAY_MS,
        ),
    ] = None
    answer_within_ms: Annotated[
        int,
        Meta(description="How long a supervised pool's proposal waits for an answer.", ge=1_000, le=DAY_MS),
    ] = 900_000

    def __post_init__(self) -> None:
        if self.least > len(self.nodes):
            raise BadParameter("least", f"there are {len(self.nodes)} nodes, and each runs one instance")
        if self.most is not None and not self.least <= self.most <= len(self.nodes):
            raise BadParameter("most", f"write {self.least} (least) to {len(self.nodes)} (nodes)")


KEYS = (*parameters_of(InstancesTable), "resource")
_FOR_BALANCERS = tuple(key for key in parameters_of(PoolTable) if key not in {*KEYS, "members", "members_by"})


@dataclass(frozen=True)
class PoolDraft:
    """A pool as far as it could be read."""

    settings: InstancesTable | None
    instance: HierarchyDraft  # its resources, and the nodes that may run them

    @property
    def is_balanced(self) -> bool:
        """Can a load balancer serve it, as far as one can tell?"""
        return self.settings is None or self.settings.port is not None

    def finish(self) -> PoolSpec:
        """The pool, once nothing is wrong with it."""
        given = self.settings
        assert given is not None, self.instance.name
        nodes = tuple(NodeId(node) for node in given.nodes)
        resources, drafts = in_order(self.instance), self.instance.resources
        return PoolSpec(
            hierarchy=Hierarchy(
                name=HierarchyId(self.instance.name),
                resources=resources,
                nodes=nodes,
                applications=tuple(each.tag for each in resources if drafts[each.tag].is_application),
            ),
            least=given.least,
            most=given.most or len(nodes),
            mode=given.mode,
            memory_mib=given.memory_mib,
            after=tuple(map(HierarchyId, given.after)),
            change_every_ms=given.change_every_ms,
            answer_within_ms=given.answer_within_ms,
        )


def read_instances(
    document: Table,
    workers: Sequence[NodeId],
    hierarchies: Sequence[HierarchyDraft],
    *,
    kits: Kits,
    problems: Problems,
) -> list[PoolDraft]:
    """Every pool that has `nodes`, checked one by one and against the hierarchies."""
    tables = run_here(document)
    drafts = [_read(name, table, workers, kits=kits, problems=problems) for name, table in tables.items()]
    names = [each.name for each in hierarchies]
    for draft in drafts:
        name = draft.instance.name
        if name in names:
            problems.add(("pool", name), "a hierarchy has this name too: give the pool another one")
        after_names = read_one(InstancesTable, "after", tables[name], where=("pool", name), problems=problems)
        check_names(after_names or (), names, ("pool", name, "after"), problems)
    check_resources([*hierarchies, *(each.instance for each in drafts)], problems, only="pool")
    for draft in drafts:
        _refuse_single_things(draft.instance, problems)
    _refuse_same_ports(drafts, problems)
    return drafts


def run_here(document: Table) -> Mapping[str, Table]:
    """The tables of those pools, by name."""
    tables = subtables(document, "pool", "NAME", where=(), problems=Problems({}))  # told by `read_pools`
    return {name: table for name, table in tables.items() if is_run_here(table)}


def for_balancers(document: Table, paths: Iterable[PathDraft]) -> Table:
    """The same document, with the members of such pools as a balancer is told them.

    Where nobody can tell them, the table stays as it is.
    """
    tables = document.get("pool")
    if not isinstance(tables, dict):
        return document
    at = _addresses(paths)
    return {**document, "pool": {name: _balanced(each, at) for name, each in tables.items()}}


def _addresses(paths: Iterable[PathDraft]) -> Mapping[str, str]:
    """Of each node, on the comm path that is tried first."""
    found = dict[str, str]()
    for path in sorted(paths, key=lambda each: each.priority or 0):
        for node, address in path.addresses.items():
            if address is not None:
                found.setdefault(node, str(address))
    return found


def _balanced(table: Any, at: Mapping[str, str]) -> Any:
    if not isinstance(table, dict) or not is_run_here(table):
        return table
    port: Any = table.get("port")
    nodes = table.get("nodes")
    if port not in range(1, 65_536) or not isinstance(nodes, list):
        return table
    members = [str(HostPort(at[node], port)) for node in dict.fromkeys(map(str, nodes)) if node in at]
    rest = {key: table[key] for key in _FOR_BALANCERS if key in table}
    return {**rest, "members": members} if members else table


def _read(name: str, table: Table, workers: Sequence[NodeId], *, kits: Kits, problems: Problems) -> PoolDraft:
    where: Where = ("pool", name)
    refuse_unknown(table, {*KEYS, *parameters_of(PoolTable)}, where, problems)
    settings = read_known(InstancesTable, table, lambda key: (*where, key), problems)
    for key in table.keys() & {"members", "members_by"}:
        problems.add((*where, key), "delete it: the members are this pool's `nodes`, at `port`")
    for key in _FOR_BALANCERS if "port" not in table else ():
        if key in table:
            problems.add((*where, key), "is for a balancer: write the `port` where an instance answers")
    nodes = table.get("nodes")
    given = nodes if isinstance(nodes, list) else []
    for position, node in enumerate(given):
        if node not in workers:
            hint = did_you_mean(str(node), workers) or f"; there is {', '.join(workers) or 'none'}"
            problems.add(
                (*where, "nodes", position), f"no worker (cluster.workers) is called {show(node)}{hint}"
            )
        elif node in given[:position]:
            problems.add((*where, "nodes", position), f"{show(node)} is listed twice")
    running = [node for node in workers if node in given]
    resources = subtables(table, "resource", "TAG", where=where, problems=problems)
    if "resource" not in table:
        problems.add(where, f"has no resource; write a table [pool.{name}.resource.TAG] for each")
    drafts = {
        tag: read_resource(tag, each, (*where, "resource", tag), nodes=running, kits=kits, problems=problems)
        for tag, each in resources.items()
    }
    return PoolDraft(settings, HierarchyDraft(name, None, tuple(running), drafts))


def _refuse_same_ports(drafts: Iterable[PoolDraft], problems: Problems) -> None:
    """Two instances on one node can't answer at one port."""
    taken = dict[tuple[NodeId, int], str]()
    for draft in drafts:
        name = draft.instance.name
        if draft.settings is None or (port := draft.settings.port) is None:
            continue
        others = [taken.setdefault((node, port), name) for node in draft.instance.nodes]
        if other := next((each for each in others if each != name), None):
            what = f"pool {show(other)} answers at {port} on {draft.instance.nodes[others.index(other)]}, too"
            problems.add(("pool", name, "port"), f"{what}: give each a port of its own")


def _refuse_single_things(instance: HierarchyDraft, problems: Problems) -> None:
    """What the cluster has once can't be on several nodes."""
    for resource in instance.resources.values():
        for thing in _single(resource.touches.values()):
            what = f"a pool runs it on several nodes, and there is one {thing}: put it into a hierarchy"
            problems.add(resource.where, what)


def _single(touched: Iterable[Iterable[Any]]) -> Iterator[str]:
    yield from dict.fromkeys(thing.name for things in touched for thing in things if not thing.local)
