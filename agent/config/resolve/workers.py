"""Workers: nodes that run instances of pools, and have no say in who owns a hierarchy.

To a worker's agent the cluster is itself alone, and what it may run are its instances: so it starts, checks
and repairs them as any hierarchy, and asks nobody for that. The nodes that vote are guests on its comm paths,
as it is on theirs: `agent.comm.comm`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from agent.config.model import Address, Config
from agent.config.resolve.comm_paths import PathDraft, check_named
from agent.config.tables import ClusterTable
from agent.config.toml.reader import Table, read_one
from agent.config.toml.values import Problems
from agent.core.enums import Fencing, Quorum
from agent.core.ids import NodeId, PathId


def read_workers(document: Table, nodes: Sequence[NodeId], problems: Problems) -> list[NodeId]:
    """Those of cluster.workers that the comm paths name."""
    table = document.get("cluster")
    unheard = Problems({})  # what is wrong with the key itself is told with the table's other keys
    given = (
        read_one(ClusterTable, "workers", table, where=("cluster",), problems=unheard)
        if isinstance(table, dict)
        else None
    ) or ()
    check_named("workers", given, nodes, problems)
    if given and nodes and len(set(nodes).difference(given)) < 2:
        problems.add(
            ("cluster", "workers"), "workers don't vote, and a cluster has at least two nodes that do"
        )
    return [node for node in nodes if node in given]


def addresses_of(
    workers: Iterable[NodeId], paths: Iterable[PathDraft]
) -> dict[NodeId, Mapping[PathId, Address]]:
    """Where each can be reached."""
    paths = list(paths)
    return {
        worker: {
            PathId(path.name): address
            for path in paths
            if (address := path.addresses.get(worker)) is not None
        }
        for worker in workers
    }


def seen_by(me: NodeId, config: Config) -> Config:
    """A configuration as the agent of this node goes by it: a worker has one of its own."""
    if me not in config.guests:
        return config
    mine = config.guests[me]
    voters = config.cluster.nodes
    return replace(
        config,
        cluster=replace(
            config.cluster,
            nodes=(me,),
            hierarchies=tuple(
                replace(each.hierarchy, nodes=(me,), on_demand=True)
                for each in config.pools
                if me in each.nodes
            ),
            quorum=Quorum.NONE,
            witnesses=(),
            arbiter=False,
            arbiters=(),
            replaced=(),
            voters_mark="",
            fencing=Fencing.NONE,
            isolation_check=False,
        ),
        paths=tuple(replace(path, addresses={me: mine[path.name]}) for path in config.paths),
        guests={
            node: {path.name: path.addresses[node] for path in config.paths if node in path.addresses}
            for node in voters
        },
        arbiter=None,
        former_arbiter=None,
        fencing_levels=(),
        watchdog=None,
        isolation_check=(),
        compare={},
        borne=(),
    )


def is_worker(me: NodeId, config: Config) -> bool:
    """Is this configuration one that `seen_by` made for this node?"""
    return config.cluster.nodes == (me,) and bool(config.guests)
