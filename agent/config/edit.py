"""Text edits of `cluster.toml` for `kage node`, `kage extend`, `kage quorum force` and arbiter migration.

Each `with_` and `without_` function takes a valid configuration text and returns the edited text. It raises
ConfigEditError if the edit cannot be made.
"""

import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from agent.config.aliases import aliases_of, kit_aliases
from agent.config.layout import TABLES, find_tables
from agent.config.schema.arbiter import FORMER
from agent.config.toml.editor import ConfigEditError, TomlEditor
from agent.config.toml.positions import KeyPath
from agent.core.authority.election import ARBITER


def with_nodes(text: str, hierarchy: str, nodes: Sequence[str]) -> str:
    """Set the nodes of an existing hierarchy, and delete its resources' overrides for other nodes."""
    editor = TomlEditor(text)
    editor.set_list(("hierarchy", hierarchy, "nodes"), nodes)
    for path, table in _tables_with_overrides(editor.values):
        if path[:2] == ("hierarchy", hierarchy):
            for node in sorted(set(table.get("node", ())).difference(nodes)):
                _delete_overrides(editor, path, table, node)
    return editor.text()


def node_overrides(text: str, node: str) -> dict[str, object]:
    """Return the parameter overrides of `node`, keyed by TAG.KEY.

    TAG is the tag of a resource or the name of a fencing level.
    """
    return {
        f"{path[-1]}.{key}": value
        for path, table in _tables_with_overrides(tomllib.loads(text))
        for key, value in table.get("node", {}).get(node, {}).items()
    }


def with_node_overrides(text: str, node: str, settings: Mapping[str, str]) -> str:
    """Set parameter overrides for `node`. The keys of `settings` have the form TAG.KEY."""
    editor = TomlEditor(text)
    tables = dict(_tables_with_overrides(editor.values))
    for setting, value in settings.items():
        tag, _, key = setting.rpartition(".")
        if len(matches := [path for path in tables if path[-1] == tag]) != 1:
            tags = ", ".join(str(path[-1]) for path in tables)
            raise ConfigEditError(
                f"invalid setting {setting}: the part before the last dot must name exactly one resource or "
                f"fencing level. Choose from: {tags}"
            )
        editor.set((*matches[0], "node", node, _existing_spelling(tables[matches[0]], node, key)), value)
    return editor.text()


def _existing_spelling(table: Mapping[str, Any], node: str, key: str) -> str:
    """Return `key` as the overrides of `node` already spell it, so that it is not added a second time."""
    aliases = kit_aliases(table["kit"]) if "kit" in table else aliases_of(*TABLES["fencing.level.*"])
    spellings = next((pair for pair in aliases.items() if key in pair), ())
    return next((spelling for spelling in spellings if spelling in table.get("node", {}).get(node, {})), key)


def with_replacement_host(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """Set the address of the new host of `node` on each comm path, and add a voter to `cluster.replaced`."""
    editor = TomlEditor(text)
    _record_replacement(editor, node)
    for comm_path, address in addresses.items():
        editor.set(("comm_path", comm_path, node), address)
    return editor.text()


def with_node(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """Add a node to the configuration text. `addresses` maps each comm path to the node's address."""
    editor = TomlEditor(text)
    for comm_path, address in addresses.items():
        editor.set(("comm_path", comm_path, node), address)
    return editor.text()


def with_worker(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """Add a worker that belongs to no pool. `addresses` maps each comm path to its address."""
    editor = TomlEditor(with_node(text, node, addresses))
    editor.set_list(("cluster", "workers"), [*editor.values["cluster"].get("workers", ()), node])
    return editor.text()


def with_pool_worker(text: str, node: str, pools: Iterable[str]) -> str:
    """Append a worker to the nodes of each of the managed `pools` that does not list it yet."""
    editor = TomlEditor(text)
    for name in pools:
        if node not in (nodes := editor.values["pool"][name]["nodes"]):
            editor.set_list(("pool", name, "nodes"), [*nodes, node])
    return editor.text()


def without_pool_worker(text: str, node: str, pools: Iterable[str]) -> str:
    """Remove a worker and its overrides from `pools`, and limit their sizes to the remaining workers."""
    editor = TomlEditor(text)
    for name in pools:
        pool = editor.values["pool"][name]
        editor.set_list(("pool", name, "nodes"), [other for other in pool["nodes"] if other != node])
        for key in ("min", "least", "max", "most"):
            if pool.get(key, 0) > len(pool["nodes"]):
                editor.set(("pool", name, key), len(pool["nodes"]))
        for tag, table in pool["resource"].items():
            if node in table.get("node", ()):
                _delete_overrides(editor, ("pool", name, "resource", tag), table, node)
    return editor.text()


def without_node(text: str, node: str) -> str:
    """Remove a node from every table, and add a voter to `cluster.replaced` so that its host no longer votes.

    A worker must have left its pools before; see `without_pool_worker`.
    """
    editor = TomlEditor(text)
    _record_replacement(editor, node)
    values = editor.values
    lists: dict[KeyPath, list[str]] = {
        ("cluster", key): values["cluster"].get(key, []) for key in ("witnesses", "workers")
    }
    for name, hierarchy in values.get("hierarchy", {}).items():
        lists["hierarchy", name, "nodes"] = hierarchy.get("nodes", [])
    for path, nodes in lists.items():
        if node in nodes:
            editor.set_list(path, [other for other in nodes if other != node])
    for comm_path, addresses in values["comm_path"].items():
        if node in addresses:
            editor.delete(("comm_path", comm_path, node))
    for path, table in _tables_with_overrides(values):
        if node in table.get("node", ()):
            _delete_overrides(editor, path, table, node)
    return editor.text()


def without_lost_voters(text: str, voters: Sequence[str]) -> str:
    """Remove the `voters` for `kage quorum force`, and append them to `cluster.forced`.

    The arbiter is named `ARBITER`. A hierarchy that only the removed nodes may run is deleted.
    """
    for voter in voters:
        text = text if voter == ARBITER else without_node(text, voter)
    editor = TomlEditor(text)
    for name, hierarchy in list(editor.values.get("hierarchy", {}).items()):
        if hierarchy.get("nodes") == []:
            editor.delete(("hierarchy", name) if len(editor.values["hierarchy"]) > 1 else ("hierarchy",))
    if ARBITER in voters:
        editor.delete(("arbiter",))
    editor.set_list(("cluster", "forced"), [*editor.values["cluster"].get("forced", ()), *voters])
    return editor.text()


def with_former_arbiter(text: str, before: str, region: str | None) -> str:
    """Copy the [arbiter] table of the old configuration text `before` into [arbiter.former] of `text`.

    `region` is the [aws] region of `before`. It is used if the old arbiter has no region of its own.
    """
    former = {key: value for key, value in tomllib.loads(before)["arbiter"].items() if key != FORMER}
    if region is not None:
        former.setdefault("region", region)
    editor = TomlEditor(text)
    if FORMER in editor.values["arbiter"]:
        editor.delete(("arbiter", FORMER))
    for key, value in former.items():
        editor.set(("arbiter", FORMER, key), value)
    return editor.text()


def without_former_arbiter(text: str) -> str:
    """Remove the [arbiter.former] table, which completes an arbiter migration."""
    editor = TomlEditor(text)
    editor.delete(("arbiter", FORMER))
    return editor.text()


def _record_replacement(editor: TomlEditor, node: str) -> None:
    """Record that a voter's host is gone. Skip a worker, because the list identifies the voters."""
    cluster = editor.values["cluster"]
    if node not in cluster.get("workers", ()):
        editor.set_list(("cluster", "replaced"), [*cluster.get("replaced", ()), node])


def _tables_with_overrides(values: dict[str, Any]) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
    """Yield the key path and table of each resource and fencing level. These allow per-node overrides."""
    for pattern in ("hierarchy.*.resource.*", "pool.*.resource.*", "fencing.level.*"):
        yield from find_tables(values, pattern)


def _delete_overrides(editor: TomlEditor, path: KeyPath, table: dict[str, Any], node: str) -> None:
    editor.delete((*path, "node") if len(table["node"]) == 1 else (*path, "node", node))
