"""Converts a parsed command line into the typed options of a procedure."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import fields
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

_Options = TypeVar("_Options", bound="DataclassInstance")


def read_options(kind: type[_Options], arguments: Namespace, **given: Any) -> _Options:
    """Build the dataclass `kind` from `given`, and from the arguments that are named like its other fields.

    A field for which the subcommand has no argument keeps its default.
    """
    parsed = {field.name: getattr(arguments, field.name) for field in fields(kind) if field.name in arguments}
    return kind(**parsed | given)
