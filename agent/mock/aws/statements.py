"""Evaluation of one statement of an IAM policy."""

import operator
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

Context = Mapping[str, Sequence[str]]  # The keys are in lower case, because IAM ignores their case.
_WILDCARDS = {"*": ".*", "?": ".", "${*}": r"\*"}


def _is_like(value: str, pattern: str) -> bool:
    parts = re.split(r"(\$\{\*\}|[*?])", pattern)
    return re.fullmatch("".join(_WILDCARDS.get(part) or re.escape(part) for part in parts), value) is not None


_COMPARISONS: Mapping[str, Callable[[str, str], bool]] = {
    "StringEquals": operator.eq,
    "StringEqualsIgnoreCase": lambda value, expected: value.lower() == expected.lower(),
    "StringLike": _is_like,
    "ArnEquals": _is_like,
    "ArnLike": _is_like,
    "Bool": lambda value, expected: value == expected.lower(),
    "DateLessThan": lambda value, limit: datetime.fromisoformat(value) < datetime.fromisoformat(limit),
}
_NEGATIONS = {
    "StringNotEquals": "StringEquals",
    "StringNotEqualsIgnoreCase": "StringEqualsIgnoreCase",
    "StringNotLike": "StringLike",
    "ArnNotEquals": "ArnEquals",
    "ArnNotLike": "ArnLike",
}
OPERATORS = ("Null", *_COMPARISONS, *_NEGATIONS)


def as_list(value: Any) -> list[Any]:
    """Return an element of a policy as a list. IAM accepts a single value in place of a list."""
    return value if isinstance(value, list) else [value]


def base_operator(name: str) -> str:
    """Return a condition operator without its set qualifier and its suffix `IfExists`."""
    return name.removeprefix("ForAllValues:").removeprefix("ForAnyValue:").removesuffix("IfExists")


def covers(statement: Mapping[str, Any], action: str, resource: str) -> bool:
    """Return whether the statement is about this action and resource, regardless of its condition."""
    is_resource = _matches(statement, "Resource", lambda pattern: _is_like(resource, pattern))
    return is_resource and covers_action(statement, action)


def covers_action(statement: Mapping[str, Any], action: str) -> bool:
    """Return whether the statement is about this action, on any resource."""
    return _matches(statement, "Action", lambda pattern: _is_like(action.lower(), pattern.lower()))


def _matches(statement: Mapping[str, Any], element: str, test: Callable[[str], bool]) -> bool:
    if element in statement:
        return any(map(test, as_list(statement[element])))
    return not any(map(test, as_list(statement[f"Not{element}"])))


def is_satisfied(condition: Mapping[str, Mapping[str, Any]], context: Context) -> bool:
    """Return whether every test of a condition holds. Raise KeyError for an unsupported operator."""
    return all(
        _holds(name, context.get(key.lower(), ()), [str(option) for option in as_list(expected)])
        for name, tests in condition.items()
        for key, expected in tests.items()
    )


def _holds(name: str, values: Sequence[str], expected: Sequence[str]) -> bool:
    base = base_operator(name)
    if base == "Null":
        return str(not values).lower() in map(str.lower, expected)
    is_negated = base in _NEGATIONS
    compare = _COMPARISONS[_NEGATIONS.get(base, base)]
    matches = [any(compare(value, option) for option in expected) != is_negated for value in values]
    if name.startswith("ForAllValues:"):
        return all(matches)
    if values:
        return any(matches)
    return name.endswith("IfExists") or (is_negated and not name.startswith("ForAnyValue:"))
