"""Validation of managed pools: [pool.NAME] tables with `nodes`, whose instances the cluster runs on workers.

The same table also describes the pool to a load balancer (`agent.config.schema.balancer_pools`). The backends
are then the pool's `nodes`, at its `port`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.resolve.comm_paths import PathDraft
from agent.config.resolve.hierarchies import HierarchyDraft, check_resources, sorted_resources
from agent.config.resolve.pool_references import is_managed
from agent.config.resolve.resources import Kits, read_resource
from agent.config.resolve.start_order import check_names
from agent.config.schema.balancer_pools import PoolTable
from agent.config.tables import Port
from agent.config.toml.durations import DAY_MS
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_key, read_known, reject_unknown, subtables
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.plan.pools.model import Mode, PoolSpec


@dataclass(frozen=True, kw_only=True)
class InstancesTable:
    """The keys of [pool.NAME] that control the instances of a managed pool, excluding load balancer keys."""

    nodes: Annotated[
        tuple[str, ...],
        Meta(
            description="The workers that may run an instance of the pool. Each worker runs at most one "
            "instance.",
            min_length=1,
            extra={"safe": True},
        ),
    ]
    least: Annotated[
        int,
        Meta(description="The minimum number of running instances.", ge=1, le=1_000, extra={"alias": "min"}),
    ] = 1
    most: Annotated[
        int | None,
        Meta(
            description="The maximum number of running instances. Defaults to the number of `nodes`.",
            ge=1,
            le=1_000,
            extra={"alias": "max"},
        ),
    ] = None
    mode: Annotated[
        Mode,
        Meta(
            description="With `automatic`, the cluster starts, replaces and adds instances by itself. With "
            "`supervised`, it first asks an operator for approval. With `manual`, it only recovers failed "
            "instances on the same worker."
        ),
    ] = Mode.AUTOMATIC
    port: Annotated[
        Port | None,
        Meta(
            description="The port on which each instance listens. It is required if a load balancer uses "
            "the pool."
        ),
    ] = None
    memory_mib: Annotated[
        int,
        Meta(
            description="The free memory, in MiB, that a worker must have for an instance to start on it.",
            ge=0,
        ),
    ] = 0
    after: Annotated[
        tuple[str, ...],
        Meta(
            description="Hierarchies that must be in service before an instance of the pool starts.",
            extra={"safe": True},
        ),
    ] = ()
    change_every_ms: Annotated[
        int | None,
        Meta(
            description="The minimum time between two scaling changes caused by load. Defaults to 20 times "
            "the measured startup time of an instance, but at least 1 minute and at most 10 minutes.",
            ge=1_000,
            le=DAY_MS,
            extra={"alias": "min_change_interval"},
        ),
    ] = None
    approval_timeout_ms: Annotated[
        int | None,
        Meta(
            description='With `mode = "supervised"`, how long a proposed change waits for an operator\'s '
            "approval. Defaults to `answer_within` if that is set, and to 15 minutes otherwise.",
            ge=1_000,
            le=DAY_MS,
        ),
    ] = None
    answer_within_ms: Annotated[
        int,
        Meta(
            description="The load balancer's inactivity timeout, as in the previous section, where its "
            'default is given. In a pool with `mode = "supervised"` but without `approval_timeout`, this key '
            "sets only the approval timeout.",
            ge=1_000,
            le=DAY_MS,
        ),
    ] = 900_000
    roll_health_timeout_ms: Annotated[
        int | None,
        Meta(
            description="How long a rolling change or a health policy's restart waits for an instance to "
            "start and pass the load balancer's health check before it halts. Defaults to the sum of the "
            "resources' `restore` timeouts, plus 30 seconds.",
            ge=1_000,
            le=DAY_MS,
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.least > len(self.nodes):
            raise BadParameter(
                "least",
                f"the minimum cannot exceed the number of nodes ({len(self.nodes)}), "
                "because each node runs at most "
                "one instance",
            )
        if self.most is not None and not self.least <= self.most <= len(self.nodes):
            raise BadParameter(
                "most", f"max must be between min ({self.least}) and the number of nodes ({len(self.nodes)})"
            )


KEYS = (*parameters_of(InstancesTable), "resource")
_MEMBER_KEYS = frozenset({"members", "members_by", "vpcs"})
BALANCER_KEYS = tuple(key for key in parameters_of(PoolTable) if key not in {*KEYS, *_MEMBER_KEYS})


@dataclass(frozen=True)
class PoolDraft:
    """A partially validated managed pool. `settings` is None if the pool's own keys are invalid."""

    settings: InstancesTable | None
    instance: HierarchyDraft  # The resources of one instance, and the workers that may run it.

    @property
    def is_balanced(self) -> bool:
        """Return whether the pool has a `port` for a load balancer. Assume so if its settings are invalid."""
        return self.settings is None or self.settings.port is not None

    def finish(self) -> PoolSpec:
        """Build the `PoolSpec` of the pool. Call this only if validation found no errors."""
        settings = self.settings
        assert settings is not None, self.instance.name
        nodes = tuple(NodeId(node) for node in settings.nodes)
        resources, drafts = sorted_resources(self.instance), self.instance.resources
        return PoolSpec(
            hierarchy=Hierarchy(
                name=HierarchyId(self.instance.name),
                resources=resources,
                nodes=nodes,
                applications=tuple(
                    resource.tag for resource in resources if drafts[resource.tag].is_application
                ),
            ),
            least=settings.least,
            most=settings.most or len(nodes),
            mode=settings.mode,
            memory_mib=settings.memory_mib,
            after=tuple(map(HierarchyId, settings.after)),
            change_every_ms=settings.change_every_ms,
            answer_within_ms=settings.approval_timeout_ms or settings.answer_within_ms,
            roll_health_timeout_ms=settings.roll_health_timeout_ms,
        )


def read_managed_pools(
    document: Table,
    workers: Sequence[NodeId],
    hierarchies: Sequence[HierarchyDraft],
    *,
    kits: Kits,
    problems: Problems,
) -> list[PoolDraft]:
    """Read and validate every managed pool, including its conflicts with hierarchies and with other pools."""
    tables = managed_pool_tables(document)
    drafts = [
        _read_pool(name, table, workers, kits=kits, problems=problems) for name, table in tables.items()
    ]
    names = [hierarchy.name for hierarchy in hierarchies]
    for draft in drafts:
        name = draft.instance.name
        if name in names:
            problems.add(("pool", name), "a hierarchy already has this name. Give the pool a different name.")
        after_names = read_key(InstancesTable, "after", tables[name], where=("pool", name), problems=problems)
        check_names(after_names or (), names, ("pool", name, "after"), problems)
    check_resources([*hierarchies, *(pool.instance for pool in drafts)], problems, only="pool")
    for draft in drafts:
        _check_cluster_wide_objects(draft.instance, problems)
    _check_port_conflicts(drafts, problems)
    return drafts


def managed_pool_tables(document: Table) -> Mapping[str, Table]:
    """Return the [pool.NAME] tables of the managed pools, indexed by name."""
    # Errors are discarded because `read_pools` reports them.
    tables = subtables(document, "pool", "NAME", where=(), problems=Problems({}))
    return {name: table for name, table in tables.items() if is_managed(table)}


def with_pool_backends(document: Table, paths: Iterable[PathDraft]) -> Table:
    """Return a copy of the document in which each managed pool is rewritten as a list of backends.

    The `members` of such a pool become the addresses of its `nodes` at its `port`, and only the load balancer
    keys remain. A table is left unchanged if its backends cannot be determined.
    """
    tables = document.get("pool")
    if not isinstance(tables, dict):
        return document
    addresses = _addresses(paths)
    return {
        **document,
        "pool": {name: _as_balancer_table(table, addresses) for name, table in tables.items()},
    }


def _addresses(paths: Iterable[PathDraft]) -> Mapping[str, str]:
    """Return the address of each node on its highest-priority comm path."""
    addresses = dict[str, str]()
    for path in sorted(paths, key=lambda draft: draft.priority or 0):
        for node, address in path.addresses.items():
            if address is not None:
                addresses.setdefault(node, str(address))
    return addresses


def _as_balancer_table(table: Any, addresses: Mapping[str, str]) -> Any:
    if not isinstance(table, dict) or not is_managed(table):
        return table
    port: Any = table.get("port")
    nodes = table.get("nodes")
    if port not in range(1, 65_536) or not isinstance(nodes, list):
        return table
    members = [
        str(HostPort(addresses[node], port)) for node in dict.fromkeys(map(str, nodes)) if node in addresses
    ]
    rest = {key: table[key] for key in BALANCER_KEYS if key in table}
    # Before `approval_timeout` existed, a supervised pool used `answer_within` for that purpose.
    if "answer_within" in table and (
        table.get("mode") != Mode.SUPERVISED.value or "approval_timeout" in table
    ):
        rest["answer_within"] = table["answer_within"]
    return {**rest, "members": members} if members else table


def _read_pool(
    name: str, table: Table, workers: Sequence[NodeId], *, kits: Kits, problems: Problems
) -> PoolDraft:
    where: KeyPath = ("pool", name)
    reject_unknown(table, {*KEYS, *parameters_of(PoolTable)}, where, problems)
    settings = read_known(InstancesTable, table, lambda key: (*where, key), problems)
    for key in table.keys() & _MEMBER_KEYS:
        problems.add(
            (*where, key),
            "a pool with `nodes` cannot have this key, because its backends are those nodes at `port`. "
            "Remove the key.",
        )
    for key in BALANCER_KEYS if "port" not in table else ():
        if key in table:
            problems.add(
                (*where, key),
                "this load balancer setting requires `port`, the port on which the instances listen",
            )
    nodes = table.get("nodes")
    listed = nodes if isinstance(nodes, list) else []
    for position, node in enumerate(listed):
        if node not in workers:
            hint = did_you_mean(str(node), workers) or f"; defined workers: {', '.join(workers) or 'none'}"
            problems.add(
                (*where, "nodes", position), f"{show(node)} is not a worker listed in cluster.workers{hint}"
            )
        elif node in listed[:position]:
            problems.add((*where, "nodes", position), f"{show(node)} is listed more than once")
    pool_workers = [node for node in workers if node in listed]
    resources = subtables(table, "resource", "TAG", where=where, problems=problems)
    if "resource" not in table:
        problems.add(
            where, f"the pool has no resources. Add a [pool.{name}.resource.TAG] table for each resource."
        )
    drafts = {
        tag: read_resource(
            tag,
            _with_defaults(resource),
            (*where, "resource", tag),
            nodes=pool_workers,
            kits=kits,
            problems=problems,
        )
        for tag, resource in resources.items()
    }
    return PoolDraft(settings, HierarchyDraft(name, None, tuple(pool_workers), drafts))


def _with_defaults(resource: Table) -> Table:
    """Leave a unit without a start guard unless it asks for one, because it may run on every worker."""
    return {"guard": False, **resource} if resource.get("kit") == "systemd" else resource


def _check_port_conflicts(drafts: Iterable[PoolDraft], problems: Problems) -> None:
    """Report pools that use the same port on the same worker."""
    taken = dict[tuple[NodeId, int], str]()
    for draft in drafts:
        name = draft.instance.name
        if draft.settings is None or (port := draft.settings.port) is None:
            continue
        others = [taken.setdefault((node, port), name) for node in draft.instance.nodes]
        if other := next((owner for owner in others if owner != name), None):
            conflict = (
                f"pool {show(other)} also listens on port {port} on "
                f"{draft.instance.nodes[others.index(other)]}"
            )
            problems.add(("pool", name, "port"), f"{conflict}. Give each pool its own port.")


def _check_cluster_wide_objects(instance: HierarchyDraft, problems: Problems) -> None:
    """Report resources of a pool that manage a cluster-wide object, such as a virtual IP address.

    Such an object can be active on only one node, but a pool runs its resources on several nodes at once.
    """
    for resource in instance.resources.values():
        for name in _cluster_wide_names(resource.touches.values()):
            text = (
                f"{name} can be active on only one node at a time, but a pool runs its resources on several "
                "nodes. Move the resource to a hierarchy."
            )
            problems.add(resource.where, text)


def _cluster_wide_names(objects_by_node: Iterable[Iterable[Any]]) -> Iterator[str]:
    """Yield the distinct names of the managed objects that are cluster-wide rather than node-local."""
    yield from dict.fromkeys(
        managed.name for objects in objects_by_node for managed in objects if not managed.local
    )
