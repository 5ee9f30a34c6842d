"""Per-node parameter overrides: a `node.NODE` subtable replaces values of its parent table for one node."""

from collections.abc import Collection, Iterable

from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import Table, parameters_of, read_known, reject_unknown, subtables
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import NodeId


def read_overrides(
    table: Table, where: KeyPath, nodes: Collection[NodeId], *, scope: str, problems: Problems
) -> dict[str, Table]:
    """Return the `node.NODE` subtables of `table`, indexed by node, and report nodes that are not in `nodes`.

    `scope` describes `nodes` in the error message, for example "this hierarchy".
    """
    overrides = subtables(table, "node", "NODE", where=where, problems=problems)
    for node in overrides:
        if node not in nodes:
            hint = did_you_mean(node, nodes) or f"; its nodes are {', '.join(nodes)}"
            problems.add((*where, "node", node), f"{show(node)} is not a node of {scope}{hint}")
    return overrides


def read_for_nodes[T](
    cls: type[T],
    table: Table,
    overrides: dict[str, Table],
    *,
    where: KeyPath,
    nodes: Iterable[NodeId],
    problems: Problems,
    common: Collection[str],
    per_node: Collection[str] = (),
) -> dict[NodeId, T]:
    """Build an instance of `cls` for each of `nodes` from `table` and the overrides of that node.

    Nodes with invalid parameters are omitted from the result. `common` lists the keys of the table that do
    not belong to `cls` and cannot be overridden. `per_node` lists the keys that always differ between nodes;
    if such a key is missing, the error points to the node's subtable.
    """
    for node, override in overrides.items():
        override_path = (*where, "node", node)
        reject_unknown(
            [key for key in override if key not in common], parameters_of(cls), override_path, problems
        )
        for key in override.keys() & set(common):
            problems.add(
                (*override_path, key),
                f"this key cannot be overridden for a single node. Set it in [{show_key(where)}].",
            )
    varying_keys = {*per_node, *(key for override in overrides.values() for key in override)}
    by_node = {}
    for node in nodes:
        override = overrides.get(node, {})

        def locate(key: str, node: NodeId = node, override: Table = override) -> KeyPath:
            in_node_table = key in override or (key in varying_keys and key not in table)
            return (*where, "node", node, key) if in_node_table else (*where, key)

        by_node[node] = read_known(cls, {**table, **override}, locate, problems)
    return {node: parameters for node, parameters in by_node.items() if parameters is not None}
