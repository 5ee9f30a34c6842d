"""Changes one thing in the text of a configuration; all else stays as people wrote it, comments too."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from typing import Any

from agent.config.arbiter import FORMER
from agent.config.lines import Where, find_lines, quoted, show_key

# What may stand in a list of names, up to its end.
_STRING = re.compile(r"""=\s*(?:"(?:\\.|[^"\\\n])*"|'[^'\n]*')""")
_LIST = re.compile(r"""=\s*\[(?:[^\]"'#]|"(?:\\.|[^"\\\n])*"|'[^'\n]*'|#[^\n]*\n)*\]""")


class CantEdit(Exception):
    """It isn't written in a way that can be changed here; says what to do."""


def with_nodes(text: str, hierarchy: str, nodes: Sequence[str]) -> str:
    """The valid text with these as the nodes of a hierarchy that it has; raises CantEdit."""
    wanted = tomllib.loads(text)
    wanted["hierarchy"][hierarchy]["nodes"] = list(nodes)
    where = ("hierarchy", hierarchy, "nodes")
    return _as_wanted(_with_list(text, where, nodes), wanted, where)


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
    return _as_wanted(new, wanted, ("comm_path",))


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
