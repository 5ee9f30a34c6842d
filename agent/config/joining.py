"""Joins two hierarchies of a configuration text, so that a resource can depend on one of the other.

Invariants:
- A hierarchy is absorbed only if it is stopped and has no mirror. The cluster records the owner and the
  in-sync replicas under the hierarchy's name, so both would be forgotten.
- The remaining hierarchy keeps its name, its nodes and its policies.
"""

import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import Any, NamedTuple

from agent.config.edit import with_nodes
from agent.config.layout import find_tables
from agent.config.resolve.resources import Kits
from agent.config.toml.editor import ConfigEditError, TomlEditor
from agent.config.toml.positions import KeyPath, show_key
from agent.core.text.phrases import Phrase, message

_RELATIONS = ("after", "waits_for", "avoid")
# These lists describe the resources of a hierarchy, and therefore move with them.
_MERGED_LISTS = ("probe_exclude", "probe_include", "compare", "uses", "may_differ", "unverified_paths")
_REFERENCES = (*(("hierarchy.*", key) for key in _RELATIONS), ("health.*", "of"), ("notify.*", "hierarchies"))


class Joined(NamedTuple):
    """A configuration text after the joins that one resource's dependencies need."""

    text: str
    hierarchy: str  # The hierarchy that now contains the resource.
    absorbed: list[str]


class JoinError(Exception):
    """Neither of two hierarchies can be absorbed. `phrase` is the reason, which offers `waits_for`."""

    def __init__(self, phrase: Phrase, other: str) -> None:
        super().__init__(other)
        self.phrase = phrase
        self.other = other


def join_dependencies(text: str, name: str, tag: str, *, running: Collection[str], kits: Kits) -> Joined:
    """Join the hierarchy `name` with each other hierarchy on which its resource `tag` depends.

    `running` contains the hierarchies that are in service on any node. Raise JoinError if a join is unsafe.
    """
    edited = name
    absorbed = list[str]()
    for other in dict.fromkeys(_find_foreign_dependencies(text, name, tag).values()):
        hierarchies = tomllib.loads(text)["hierarchy"]
        obstacles = {each: _find_obstacle(each, hierarchies[each], running, kits) for each in (other, name)}
        source = next((each for each, obstacle in obstacles.items() if obstacle is None), None)
        if source is None:
            clauses = [obstacle for obstacle in obstacles.values() if obstacle is not None]
            raise JoinError(
                message("join-refused", name=name, other=other, edited=edited, clauses=clauses), other
            )
        name = name if source == other else other
        text = _absorb(text, source, name)
        absorbed.append(source)
    return Joined(text, name, absorbed)


def with_wait_instead(text: str, name: str, tag: str, others: Collection[str]) -> str:
    """Replace the dependencies of the resource `tag` on the hierarchies `others` with `waits_for`."""
    foreign = _find_foreign_dependencies(text, name, tag)
    replaced = {child: other for child, other in foreign.items() if other in others}
    if not replaced:
        return text
    editor = TomlEditor(text)
    table = editor.values["hierarchy"][name]
    remaining = [child for child in table["resource"][tag]["depends_on"] if child not in replaced]
    _set_list(editor, ("hierarchy", name, "resource", tag, "depends_on"), remaining)
    _set_list(editor, ("hierarchy", name, "waits_for"), [*table.get("waits_for", ()), *replaced.values()])
    return editor.text()


def _find_foreign_dependencies(text: str, name: str, tag: str) -> dict[str, str]:
    """Map each dependency of a resource that belongs to another hierarchy to that hierarchy."""
    hierarchies = tomllib.loads(text)["hierarchy"]
    own = hierarchies[name].get("resource", {})
    owners = {child: other for other, table in hierarchies.items() for child in table.get("resource", ())}
    children = own.get(tag, {}).get("depends_on", ())
    return {child: owners[child] for child in children if child in owners and child not in own}


def _find_obstacle(
    name: str, table: Mapping[str, Any], running: Collection[str], kits: Kits
) -> Phrase | None:
    """Return the reason why a hierarchy cannot be absorbed, or None."""
    for tag, resource in table.get("resource", {}).items():
        if (kit := kits.get(resource.get("kit", ""))) is not None and kit.replicated:
            return message("join-has-mirror", name=name, tag=tag)
    return message("join-in-service", name=name) if name in running else None


def _absorb(text: str, source: str, target: str) -> str:
    """Move the resources of the hierarchy `source` into `target`, and redirect every reference to it."""
    hierarchies = tomllib.loads(text)["hierarchy"]
    old, kept = hierarchies[source], hierarchies[target]
    if clashes := sorted(old.get("resource", {}).keys() & kept.get("resource", {}).keys()):
        raise ConfigEditError(f"both {source} and {target} have a resource {clashes[0]}. Rename one of them.")
    editor = _move_resources(text, source, target)
    if isinstance(old.get("may_differ"), list):  # It must not excuse what the remaining hierarchy compares.
        compared = [PurePath(str(path)) for key in ("compare", "uses") for path in kept.get(key, ())]
        old["may_differ"] = [
            path for path in old["may_differ"] if not any(file.is_relative_to(str(path)) for file in compared)
        ]
    for key in (*_MERGED_LISTS, *_RELATIONS):
        if isinstance(old.get(key), list) and isinstance(kept.get(key, []), list):
            _set_list(editor, ("hierarchy", target, key), [*kept.get(key, ()), *old[key]])
    for pattern, key in _REFERENCES:
        for path, table in list(find_tables(editor.values, pattern)):
            if isinstance(names := table.get(key), list) and {source, target} & {*map(str, names)}:
                renamed = [target if other == source else other for other in names]
                is_own = path == ("hierarchy", target)
                _set_list(editor, (*path, key), [other for other in renamed if not is_own or other != target])
    return with_nodes(editor.text(), target, kept["nodes"]) if kept.get("nodes") else editor.text()


def _move_resources(text: str, source: str, target: str) -> TomlEditor:
    """Return an editor whose text lacks the hierarchy `source`, and has its resources in `target`."""
    expected = tomllib.loads(text)
    resources = expected["hierarchy"].pop(source).get("resource", {})
    expected["hierarchy"][target].setdefault("resource", {}).update(resources)
    old, new = (f"[{show_key(('hierarchy', name, 'resource'))}." for name in (source, target))
    with suppress(tomllib.TOMLDecodeError, ConfigEditError):  # Renaming the headers keeps the comments.
        editor = TomlEditor(re.sub(rf"(?m)^([ \t]*){re.escape(old)}", lambda match: match[1] + new, text))
        editor.delete(("hierarchy", source))
        if editor.values == expected:
            return editor
    editor = TomlEditor(text)
    editor.delete(("hierarchy", source))
    for tag, table in resources.items():
        editor.add_table(("hierarchy", target, "resource", tag))
        for path, value in _leaves(table, ("hierarchy", target, "resource", tag)):
            editor.set(path, value)
    return editor


def _leaves(table: Mapping[str, Any], prefix: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, (*prefix, key))
        else:
            yield (*prefix, key), value


def _set_list(editor: TomlEditor, path: KeyPath, items: list[str]) -> None:
    """Set a list without duplicates, or delete its key if it is empty."""
    table = editor.values
    for key in path[:-1]:
        table = table[str(key)]
    if items:
        editor.set_list(path, [*dict.fromkeys(items)])
    elif path[-1] in table:
        editor.delete(path)
