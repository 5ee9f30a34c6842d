"""Forms that mypyc leaves to the interpreter, rewritten to ones of the same meaning that it translates.

For the copy that it translates: the core itself is written for people.
"""

from __future__ import annotations

import ast

IMPORTS = """
from typing import Final
from mypy_extensions import mypyc_attr
from tests.simulation.quick import quick_max, quick_min, quick_replace
"""


def rewritten(source: str) -> str:
    """The same module, without its comments."""
    module = _Forms().visit(ast.parse(source))
    body = [_final(each) for each in module.body]
    first = next((i for i, each in enumerate(body) if not _must_lead(each)), len(body))
    module.body = [*body[:first], *ast.parse(IMPORTS).body, *body[first:]]
    return ast.unparse(module) + "\n"


def _must_lead(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(ast.Constant()) | ast.ImportFrom("__future__"):
            return True
        case _:
            return False


def _final(statement: ast.stmt) -> ast.stmt:
    """A constant isn't looked up by its name. Times are: `options.scaled` changes them."""
    match statement:
        case ast.Assign([ast.Name(name) as target], value) if (
            name.isupper() and not name.endswith("_MS") and "TypeVar" not in ast.unparse(value)
        ):
            return ast.AnnAssign(target, ast.Name("Final"), value, simple=1)
        case _:
            return statement


class _Forms(ast.NodeTransformer):
    def visit_Call(self, node: ast.Call) -> ast.expr:
        """`min` and `max` of numbers, and `replace`."""
        self.generic_visit(node)
        match node:
            case ast.Call(ast.Name("min" | "max" as name), [numbers], [] | [ast.keyword("default")]):
                if isinstance(numbers, ast.GeneratorExp):
                    numbers = ast.ListComp(numbers.elt, numbers.generators)
                return ast.Call(ast.Name(f"quick_{name}"), [numbers], node.keywords)
            case ast.Call(ast.Name("replace"), [original], keywords):
                names = [each.arg and ast.Constant(each.arg) for each in keywords]
                changes = ast.Dict(names, [each.value for each in keywords])
                return ast.Call(ast.Name("quick_replace"), [original, changes], [])
            case _:
                return node

    def visit_Compare(self, node: ast.Compare) -> ast.expr:
        """`x in {a, b}` makes no set."""
        self.generic_visit(node)
        match node:
            case ast.Compare(_, [ast.In() | ast.NotIn()], [ast.Set(members)]) if not any(
                isinstance(each, ast.Starred) for each in members
            ):
                node.comparators = [ast.Tuple(members)]
        return node

    def visit_Match(self, node: ast.Match) -> ast.stmt:
        """`case Tick():` asks `isinstance`."""
        self.generic_visit(node)
        for case in node.cases:
            match node.subject, case:
                case ast.Name(), ast.match_case(ast.MatchClass(kind, [], []), None):
                    case.pattern = ast.MatchAs()
                    case.guard = ast.Call(ast.Name("isinstance"), [node.subject, kind], [])
        return node
