"""Replacements for `min`, `max` and `dataclasses.replace` that are faster under mypyc.

`rewrite_for_mypyc` substitutes them in the compiled copy of the core and the simulator.
"""

import dataclasses
from typing import Any


def quick_min[Number: int](numbers: list[Number], default: Number | None = None) -> Number:
    """Return the smallest number, or `default` for an empty list, like `min`."""
    found = default if not numbers and default is not None else numbers[0]
    for number in numbers:
        found = min(found, number)
    return found


def quick_max[Number: int](numbers: list[Number], default: Number | None = None) -> Number:
    """Return the largest number, or `default` for an empty list, like `max`."""
    found = default if not numbers and default is not None else numbers[0]
    for number in numbers:
        found = max(found, number)
    return found


def quick_replace[Data](original: Data, changes: dict[str, object]) -> Data:
    """Return a copy with changed fields, like `dataclasses.replace`.

    The fast path uses the `__copy__` method that `expand_dataclasses` generates for most frozen dataclasses.
    """
    source: Any = original
    if (make_copy := getattr(source, "__copy__", None)) is None:
        copy: Data = dataclasses.replace(source, **changes)
        return copy
    copy = make_copy()
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy
