"""Describes Python objects as trees for `offered.breaking_changes`. This module works with every release's
code.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from enum import Enum
from typing import Any

Tree = dict[str, Any]


def is_product_code(value: object) -> bool:
    """Check whether a class or function is defined by the product."""
    return str(getattr(value, "__module__", "")).partition(".")[0] in {"agent", "recovery_kits"}


def describe(value: Any) -> Tree:
    """Describe the interface of a class or function. For a constant, only its existence is recorded."""
    if isinstance(value, type) and is_product_code(value):
        return _describe_class(value)
    return (
        describe_call(value)
        if inspect.isroutine(value) or (inspect.ismodule(value) and callable(value))
        else {}
    )


def describe_call(function: Callable[..., Any]) -> Tree:
    """Describe the parameters of a callable: their positions, keywords and literal defaults."""
    try:
        parameters = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
    except ValueError:  # An exception class without its own constructor has no signature.
        return {}
    tree: Tree = {}
    for position, parameter in enumerate(parameters):
        if parameter.kind in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
            tree[parameter.kind.description] = True
            continue
        about: Tree = {"optional": parameter.default is not parameter.empty}
        if parameter.kind is not parameter.KEYWORD_ONLY:
            about["position"] = position
        if isinstance(parameter.default, bool | int | float | str | None):
            about["default"] = parameter.default
        tree[str(position) if parameter.kind is parameter.POSITIONAL_ONLY else parameter.name] = about
    return {"parameters": tree, "async": inspect.iscoroutinefunction(function)}


def _describe_class(cls: type) -> Tree:
    members: Tree = {}
    for base in filter(is_product_code, cls.__mro__):
        for name in (*get_annotations(base, format=Format.FORWARDREF), *vars(base)):
            if not name.startswith("_"):
                member = getattr(cls, name, None)
                members[name] = describe_call(member) if inspect.isroutine(member) else {}
    if issubclass(cls, Enum):
        return {"members": members, "values": {member.name: member.value for member in cls}}
    builtins = {base.__name__: True for base in cls.__mro__[:-1] if base.__module__ == "builtins"}
    return {"members": members, "built-in bases": builtins, **describe_call(cls)}
