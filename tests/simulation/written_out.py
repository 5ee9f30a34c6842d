"""Dataclasses with their methods written out, for the copy that mypyc translates.

`dataclass` makes `__init__`, `__eq__` and `__hash__` when the program runs, so mypyc can't translate them,
and they took a third of a simulation's time. The copy's classes aren't frozen: tests of the core as it is
written show that nothing changes one that is.
"""

from __future__ import annotations

import ast

KNOWN = {"frozen", "kw_only", "eq"}  # a class with another option stays as it is
VALUE = "@mypyc_attr(acyclic=True)\n"  # the garbage collector needn't know of it; `rewritten` imports it


def written_out(source: str) -> str:
    """The same module; each dataclass whose fields have plain defaults, or none, has its own methods."""
    lines = source.splitlines()
    for each in reversed(ast.parse(source).body):
        if isinstance(each, ast.ClassDef) and (options := _options(each)) is not None:
            methods = _init(each, keywords=options.get("kw_only", False))
            options["init"] = False
            is_value = options.pop("frozen", False) and options.get("eq", True)
            if is_value:
                methods += _comparisons(each) + _copy(each)
                options["eq"] = False
            end = each.end_lineno
            lines[end:end] = [f"    {line}" for line in methods]
            told = ", ".join(f"{name}={value}" for name, value in options.items())
            lines[each.decorator_list[0].lineno - 1] = f"{VALUE * is_value}@dataclass({told})"
    return "\n".join(lines) + "\n"


def _options(kind: ast.ClassDef) -> dict[str, bool] | None:
    """Of its decorator; None if it is no dataclass, or one that is left to `dataclass`."""
    match kind.decorator_list:
        case [ast.Name("dataclass")]:
            options = {}
        case [ast.Call(ast.Name("dataclass"), keywords=keywords)]:
            options = {str(each.arg): ast.literal_eval(each.value) for each in keywords}
        case _:
            return None
    special = ("field(", "ClassVar", "InitVar", "KW_ONLY", "def __")
    is_plain = not kind.bases and not any(word in ast.unparse(kind) for word in special)
    return options if is_plain and _fields(kind) and set(options) <= KNOWN else None


def _fields(kind: ast.ClassDef) -> dict[str, str]:
    """Each by its name, as a parameter is written."""
    found = (each for each in kind.body if isinstance(each, ast.AnnAssign))
    return {ast.unparse(each.target): ast.unparse(each) for each in found}


def _init(kind: ast.ClassDef, *, keywords: bool) -> list[str]:
    fields = _fields(kind)
    return [
        f"def __init__(self, {'*, ' * keywords}{', '.join(fields.values())}) -> None:",
        *(f"    self.{name} = {name}" for name in fields),
    ]


def _copy(kind: ast.ClassDef) -> list[str]:
    arguments = ", ".join(f"{name}=self.{name}" for name in _fields(kind))
    return [f"def __copy__(self) -> '{kind.name}':", f"    return {kind.name}({arguments})"]


def _comparisons(kind: ast.ClassDef) -> list[str]:
    fields = _fields(kind)
    same = " and ".join(f"self.{name} == other.{name}" for name in fields)
    return [
        "def __eq__(self, other: object) -> bool:",
        f"    return self is other or (isinstance(other, {kind.name}) and {same})",
        "def __hash__(self) -> int:",
        f"    return hash(({''.join(f'self.{name}, ' for name in fields)}))",
    ]
