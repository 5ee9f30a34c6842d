"""Static analysis of the agent's source that finds the notice kinds that can be raised as alarms.

A call raises an alarm if its arguments include `Severity.ALARM`, directly or through a local variable. Such a
call must also have a literal `Kind.X` argument. Otherwise the analysis fails, because it would miss that
kind.
"""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

from agent.core.effects import Kind, Lasting, Severity

AGENT = Path(__file__).parents[2] / "agent"


@functools.cache
def alarm_kinds() -> frozenset[Kind]:
    """Return every notice kind that the agent can raise as an alarm."""
    declared = (
        kind for kind in Kind if isinstance(kind.course, Lasting) and kind.course.severity is Severity.ALARM
    )
    sources = (path.read_text() for path in sorted(AGENT.rglob("*.py")))
    modules = (ast.parse(source) for source in sources if "ALARM" in source)
    # An incident carries its severity as data, which the analysis cannot follow.
    return frozenset({*declared, Kind.INCIDENT}).union(*map(alarm_kinds_in, modules))


def alarm_kinds_in(module: ast.AST) -> Iterator[Kind]:
    """Yield the notice kinds that a parsed module raises as alarms.

    Raise ValueError if a call has the alarm severity but no literal `Kind.X` argument.
    """
    functions = [
        node for node in ast.walk(module) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    for function in functions:
        names = {
            target.id
            for node in ast.walk(function)
            if isinstance(node, ast.Assign) and _may_be_alarm_severity(node.value, set())
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        for call in ast.walk(function):
            if isinstance(call, ast.Call):
                arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
                if any(_may_be_alarm_severity(argument, names) for argument in arguments):
                    yield _kind_argument(arguments, call.lineno)


def _may_be_alarm_severity(value: ast.expr, names: set[str]) -> bool:
    """Return whether an expression can evaluate to `Severity.ALARM`, in either branch of a conditional.

    `names` lists the local variables that may hold that severity.
    """
    match value:
        case ast.IfExp():
            return _may_be_alarm_severity(value.body, names) or _may_be_alarm_severity(value.orelse, names)
        case ast.Attribute(value=ast.Name(id="Severity"), attr="ALARM"):
            return True
        case ast.Name(id=name):
            return name in names
        case _:
            return False


def _kind_argument(arguments: list[ast.expr], line: int) -> Kind:
    for argument in arguments:
        match argument:
            case ast.Attribute(value=ast.Name(id="Kind"), attr=name):
                return Kind[name]
    raise ValueError(f"line {line}: an alarm is raised without a Kind literal among the call's arguments")
