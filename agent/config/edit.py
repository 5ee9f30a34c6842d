"""Edits of a configuration's text for `kage node`, `kage extend` and arbiter migration.

Each function takes a valid text, returns the edited text, and raises ConfigEditError if it cannot.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from agent.config.schema.arbiter import FORMER
from agent.config.toml.editor import ConfigEditError, TomlEditor
from agent.config.toml.positions import Where


def with_nodes(text: str, hierarchy: str, nodes: Sequence[str]) -> str:
    """Set the nodes of an existing hierarchy, and delete its resources' overrides for other nodes."""
    editor = TomlEditor(text)
    editor.set_list(("hierarchy", hierarchy, "nodes"), nodes)
    for path, table in _tables_with_overrides(editor.values):
        if path[:2] == ("hierarchy", hierarchy):
            for node in sorted(set(table.get("node", ())).difference(nodes)):
                _delete_overrides(editor, path, table, node)
    return editor.text()


def own_settings(text: str, node: str) -> dict[str, object]:
    """Return the node's overrides by TAG.KEY. The name of a fencing level serves as its tag."""
    return {
        f"{path[-1]}.{key}": value
        for path, table in _tables_with_overrides(tomllib.loads(text))
        for key, value in table.get("node", {}).get(node, {}).items()
    }


def with_own_settings(text: str, node: str, settings: Mapping[str, str]) -> str:
    """Set overrides for one node. The keys of `settings` have the form TAG.KEY."""
    editor = TomlEditor(text)
    paths = [path for path, _ in _tables_with_overrides(editor.values)]
    for setting, value in settings.items():
        tag, _, key = setting.rpartition(".")
        if len(matches := [path for path in paths if path[-1] == tag]) != 1:
            tags = ", ".join(str(path[-1]) for path in paths)
            raise ConfigEditError(
                f"{setting}: name one resource or fencing level before the dot; there are: {tags}"
            )
        editor.set((*matches[0], "node", node, key), value)
    return editor.text()


def with_machine(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """Record that a new machine replaces `node`, and set its addresses by comm path."""
    editor = TomlEditor(text)
    _record_replacement(editor, node)
    for comm_path, address in addresses.items():
        editor.set(("comm_path", comm_path, node), address)
    return editor.text()


def with_node(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """Add a node with its addresses by comm path."""
    editor = TomlEditor(text)
    for comm_path, address in addresses.items():
        editor.set(("comm_path", comm_path, node), address)
    return editor.text()


def without_node(text: str, node: str) -> str:
    """Remove a node from every table, and record that its machine no longer votes."""
    editor = TomlEditor(text)
    _record_replacement(editor, node)
    values = editor.values
    lists: dict[Where, list[str]] = {("cluster", "witnesses"): values["cluster"].get("witnesses", [])}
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


def with_former_arbiter(text: str, before: str, region: str | None) -> str:
    """Add the arbiter of the configuration `before` as the former arbiter.

    `region` is the [aws] region of `before`, which applies if that arbiter names none.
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
    """Remove the former arbiter."""
    editor = TomlEditor(text)
    editor.delete(("arbiter", FORMER))
    return editor.text()


def _record_replacement(editor: TomlEditor, node: str) -> None:
    editor.set_list(("cluster", "replaced"), [*editor.values["cluster"].get("replaced", ()), node])


def _tables_with_overrides(values: dict[str, Any]) -> Iterator[tuple[Where, dict[str, Any]]]:
    """Yield the path and the content of each table that may contain `node.NODE`."""
    for name, hierarchy in values.get("hierarchy", {}).items():
        for tag, table in hierarchy.get("resource", {}).items():
            yield ("hierarchy", name, "resource", tag), table
    for name, table in values.get("fencing", {}).get("level", {}).items():
        yield ("fencing", "level", name), table


def _delete_overrides(editor: TomlEditor, path: Where, table: dict[str, Any], node: str) -> None:
    editor.delete((*path, "node") if len(table["node"]) == 1 else (*path, "node", node))
