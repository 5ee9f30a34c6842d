"""Tests that the source transformations for mypyc preserve the meaning of the code."""

import sys
import types

import pytest

from tests.simulation.dataclass_expansion import expand_dataclasses
from tests.simulation.mypyc_rewrite import rewrite_for_mypyc
from tests.simulation.test_dataclass_expansion import SOURCE

MORE = """
from dataclasses import replace

def kind(value):
    match value:
        case Point(x=0):
            return "zero"
        case Twin() if value.x:
            return "twin"
        case Point():
            return "point"
"""


@pytest.mark.parametrize(
    "expression",
    [
        "min([3, 1, 2]), max([3, 4, 2]), min(5, 4), max(n * n for n in (-3, 2))",
        "min([], default=0), min([5], default=0), max([], default=9), max([5], default=9)",
        "max([1, -2], key=abs), max([], key=abs, default=None)",
        "(first := Point(1)), replace(first, y=2), replace(first, **{'x': 3}), first",
        "replace(Ranked(1), x=2), replace(Changing(1))",
        "1 in {1, 2}, 3 in {1, 2}, 1 not in {1, 2}, 3 in {1, *[3]}",
        "[kind(each) for each in (Point(0), Point(1), Twin(x=1), Twin(x=0), 5)]",
    ],
)
def test_rewritten_expression_has_same_value(expression, monkeypatch):
    source, values = f"{SOURCE}{MORE}VALUE = {expression}", []
    for text in (source, rewrite_for_mypyc(expand_dataclasses(source))):
        monkeypatch.setitem(sys.modules, "made", module := types.ModuleType("made"))
        exec(text, vars(module))
        values.append(repr(module.VALUE))
    assert values[0] == values[1]


def test_time_constants_are_not_marked_final():
    assert rewrite_for_mypyc("MOST = 1\nRETRY_MS = 2").endswith("MOST: Final = 1\nRETRY_MS = 2\n")
