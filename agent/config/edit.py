"""Changes one thing in the text of a configuration; all else stays as people wrote it, comments too."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from agent.config.arbiter import FORMER
from agent.config.lines import Where, find_lines, quoted, show_key

# What may stand in a list of names, up to its end.
_STRING = re.compile(r"""=\s*(?:"(?:\\.|[^"\\\n])*"|'[^'\n]*')""")
_LIST = re.compile(r"""=\s*\[(?:[^\]"'#]|"(?:\\.|[^"\\\n])*"|'[^'\n]*'|#[^\n]*\n)*\]""")


class CantEdit(Exception):
    """It isn't written in a way that can be changed here; says what to do."""


def with_nodes(text: str, hierarchy: str, nodes: Sequence[str]) -> str:
    """The valid text with these as the nodes of a hierarchy that it has; raises CantEdit.

    What its resources say of other nodes goes.
    """
    wanted = tomllib.loads(text)
    wanted["hierarchy"][hierarchy]["nodes"] = list(nodes)
    where = ("hierarchy", hierarchy, "nodes")
    new = _as_wanted(_with_list(text, where, nodes), wanted, where)
    for place, table in _tables_for_nodes(wanted):
        if place[:2] == where[:2]:
            for node in set(table.get("node", ())).difference(nodes):
                new = _without_own(new, place, node)
    return new


def own_settings(text: str, node: str) -> dict[str, object]:
    """What the valid text says of that node alone, by TAG.KEY; a fencing level's name is its tag."""
    return {
        f"{place[-1]}.{key}": value
        for place, table in _tables_for_nodes(tomllib.loads(text))
        for key, value in table.get("node", {}).get(node, {}).items()
    }


def with_own_settings(text: str, node: str, settings: Mapping[str, str]) -> str:
    """The valid text with these strings for that node alone, by TAG.KEY; raises CantEdit."""
    for setting, value in settings.items():
        name, _, key = setting.rpartition(".")
        wanted = tomllib.loads(text)
        tables = dict(_tables_for_nodes(wanted))
        if len(places := [each for each in tables if each[-1] == name]) != 1:
            names = ", ".join(str(each[-1]) for each in tables)
            raise CantEdit(
                f"{setting}: name one resource or fencing level before the dot; there are: {names}"
            )
        own = tables[places[0]].setdefault("node", {}).setdefault(node, {})
        where, is_there = (*places[0], "node", node, key), key in own
        own[key] = value
        text = _as_wanted((_with_string if is_there else _with_row)(text, where, value), wanted, where)
    return text


def with_machine(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """The valid text with another machine for a node that it has, at these addresses; raises CantEdit.

    `addresses`: by comm path; the node has one on each of these already.
    """
    wanted, where = tomllib.loads(text), ("cluster", "replaced")
    replaced = [*wanted["cluster"].get("replaced", ()), node]
    wanted["cluster"]["replaced"] = replaced
    new = _with_list(text, where, replaced)
    for path, address in addresses.items():
        wanted["comm_path"][path][node] = address
        new = _with_string(new, ("comm_path", path, node), address)
    return _as_wanted(new, wanted, where)


def with_node(text: str, node: str, addresses: Mapping[str, str]) -> str:
    """The valid text with one node more, with an address on each of these comm paths; raises CantEdit."""
    wanted, new = tomllib.loads(text), text
    for path, address in addresses.items():
        wanted["comm_path"][path][node] = address
        last = max(line for where, line in find_lines(new).items() if where[:2] == ("comm_path", path))
        rows = new.splitlines(keepends=True)
        ending = "\r\n" if rows[last - 1].endswith("\r\n") else "\n"
        rows[last - 1] = rows[last - 1].rstrip("\r\n") + ending
        rows.insert(last, f"{show_key((node,))} = {quoted(address)}{ending}")
        new = "".join(rows)
    return _as_wanted(new, wanted, ("comm_path",))


def without_node(text: str, node: str) -> str:
    """The valid text without that node, whose machine votes no more; raises CantEdit."""
    wanted, where = tomllib.loads(text), ("cluster", "replaced")
    wanted["cluster"]["replaced"] = [*wanted["cluster"].get("replaced", ()), node]
    new = _with_list(text, where, wanted["cluster"]["replaced"])
    lists: list[tuple[dict[str, Any], Where]] = [(wanted["cluster"], ("cluster", "witnesses"))]
    lists += [(each, ("hierarchy", name, "nodes")) for name, each in wanted.get("hierarchy", {}).items()]
    for table, place in lists:
        key = str(place[-1])
        if node in table.get(key, ()):
            table[key] = [each for each in table[key] if each != node]
            new = _with_list(new, place, table[key])
    for path, table in wanted["comm_path"].items():
        if table.pop(node, None) is not None:
            rows, at = new.splitlines(keepends=True), find_lines(new)["comm_path", path, node]
            new = "".join([*rows[: at - 1], *rows[at:]])
    new = _as_wanted(new, wanted, ("comm_path",))
    for place, table in _tables_for_nodes(wanted):
        if node in table.get("node", ()):
            new = _without_own(new, place, node)
    return new


def with_former_arbiter(text: str, before: str, region: str | None) -> str:
    """The valid text with the arbiter of the one before beside its own; raises CantEdit.

    `region`: of [aws] there, which the former one may go by.
    """
    wanted, where = tomllib.loads(text), ("arbiter", FORMER)
    former = {key: value for key, value in tomllib.loads(before)["arbiter"].items() if key != FORMER}
    if region is not None:
        former.setdefault("region", region)
    wanted["arbiter"][FORMER] = former
    rows = [f"{key} = {quoted(value)}" for key, value in former.items()]
    header = f"[{show_key(where)}]  # votes, too, until all nodes have the new one; then it is removed"
    return _as_wanted("\n".join([text.rstrip("\r\n"), header, *rows, ""]), wanted, where)


def without_former_arbiter(text: str) -> str:
    """The valid text without that; raises CantEdit."""
    wanted, where = tomllib.loads(text), ("arbiter", FORMER)
    del wanted["arbiter"][FORMER]
    lines = [line for each, line in find_lines(text).items() if each[:2] == where]
    rows = text.splitlines(keepends=True)
    return _as_wanted("".join([*rows[: min(lines) - 1], *rows[max(lines) :]]), wanted, where)


def _tables_for_nodes(document: dict[str, Any]) -> Iterator[tuple[Where, dict[str, Any]]]:
    """The tables in which `node.NODE` may stand."""
    for name, hierarchy in document.get("hierarchy", {}).items():
        for tag, table in hierarchy.get("resource", {}).items():
            yield ("hierarchy", name, "resource", tag), table
    for name, table in document.get("fencing", {}).get("level", {}).items():
        yield ("fencing", "level", name), table


def _without_own(text: str, place: Where, node: str) -> str:
    """Without what that table says of this node."""
    wanted, where = tomllib.loads(text), (*place, "node", node)
    table = dict(_tables_for_nodes(wanted))[place]
    del table["node"][node]
    if not table["node"]:
        del table["node"]
        where = where[:-1]
    gone = {line for each, line in find_lines(text).items() if each[: len(where)] == where}
    rows = enumerate(text.splitlines(keepends=True), start=1)
    return _as_wanted("".join(row for line, row in rows if line not in gone), wanted, where)


def _with_row(text: str, where: Where, value: str) -> str:
    """With a new key, below the nearest header that it belongs to."""
    lines, rows = find_lines(text), text.splitlines(keepends=True)
    for length in range(len(where) - 1, 0, -1):
        at = lines.get(where[:length], 0)
        if at and rows[at - 1].split("#")[0].strip() == f"[{show_key(where[:length])}]":
            ending = "\r\n" if rows[at - 1].endswith("\r\n") else "\n"
            rows[at - 1] = rows[at - 1].rstrip("\r\n") + ending
            rows.insert(at, f"{show_key(where[length:])} = {quoted(value)}{ending}")
            break
    return "".join(rows)


def _as_wanted(new: str, wanted: object, where: Where) -> str:
    """It says just that: what stands there in an unusual way was perhaps not found."""
    if _meaning(new) == wanted:
        return new
    raise CantEdit(
        f"{show_key(where)} can't be changed for you: write it into a copy of the file, then: "
        "kage config apply FILE"
    )


def _with_string(text: str, where: Where, value: str) -> str:
    rows, at = text.splitlines(keepends=True), find_lines(text)[where]
    rows[at - 1] = _STRING.sub(lambda _: f"= {quoted(value)}", rows[at - 1], count=1)
    return "".join(rows)


def _with_list(text: str, where: Where, items: Sequence[str]) -> str:
    lines, table, key = find_lines(text), where[:-1], where[-1]
    value = f"[{', '.join(quoted(item) for item in items)}]"
    rows = text.splitlines(keepends=True)
    if (at := lines.get(where)) is not None:
        head, tail = "".join(rows[: at - 1]), "".join(rows[at - 1 :])
        return head + _LIST.sub(lambda _: f"= {value}", tail, count=1)
    first = min(line for each, line in lines.items() if each[: len(table)] == table)
    ending = "\r\n" if rows[first - 1].endswith("\r\n") else "\n"
    header = f"[{show_key(table)}]"
    if rows[first - 1].split("#")[0].strip() == header:
        rows.insert(first, f"{key} = {value}{ending}")
    else:  # only what is below it has headers
        rows.insert(first - 1, f"{header}{ending}{key} = {value}{ending}{ending}")
    return "".join(rows)


def _meaning(text: str) -> object:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return None
