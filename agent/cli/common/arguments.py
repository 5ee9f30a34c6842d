"""Converts a parsed command line into the typed options of a procedure."""

from argparse import Namespace
from dataclasses import fields
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def read_options[Options: DataclassInstance](
    kind: type[Options], arguments: Namespace, **given: Any
) -> Options:
    """Build the dataclass `kind` from `given`, and from the arguments that are named like its other fields.

    A field for which the subcommand has no argument keeps its default.
    """
    parsed = {field.name: getattr(arguments, field.name) for field in fields(kind) if field.name in arguments}
    return kind(**parsed | given)
