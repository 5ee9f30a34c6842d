"""Tests that a dataclass with generated explicit methods behaves like the one that `dataclass` creates."""

import dataclasses
import sys
import types

import pytest

from tests.simulation.dataclass_expansion import expand_dataclasses

SOURCE = '''
from dataclasses import dataclass, field
from mypy_extensions import mypyc_attr

@dataclass(frozen=True)
class Point:
    """Frozen."""
    x: int
    y: int = 7  # a comment

    @property
    def both(self):
        return self.x + self.y

@dataclass(frozen=True, kw_only=True)
class Twin:
    y: int = 7
    x: int

@dataclass
class Changing:
    x: int

@dataclass(eq=False)
class Unique:
    x: int

@dataclass
class Listing:
    all: list = field(default_factory=list)

@dataclass(frozen=True, order=True)
class Ranked:
    x: int
'''


@pytest.fixture(params=[str, expand_dataclasses], ids=["as it is written", "written out"])
def made(request, monkeypatch):
    module = types.ModuleType("made")
    monkeypatch.setitem(sys.modules, "made", module)
    exec(request.param(SOURCE), vars(module))
    return module


def test_expanded_dataclass_keeps_arguments_and_defaults(made):
    assert made.Point(1).both == 8
    assert dataclasses.replace(made.Twin(x=1), y=2) == made.Twin(x=1, y=2)
    assert made.Listing().all is not made.Listing().all
    with pytest.raises(TypeError):
        made.Twin(7, 1)


def test_expanded_dataclass_keeps_equality_and_ordering(made):
    assert made.Point(1) == made.Point(1, 7) != made.Point(1, 8)
    assert made.Point(1) != made.Twin(x=1)
    assert made.Changing(1) == made.Changing(1)
    assert made.Unique(1) != made.Unique(1)
    assert made.Ranked(1) < made.Ranked(2)


def test_only_frozen_dataclass_hashes_by_fields(made):
    assert hash(made.Point(1)) == hash((1, 7))
    with pytest.raises(TypeError):
        hash(made.Changing(1))


def test_only_simple_dataclasses_are_expanded():
    text = expand_dataclasses(SOURCE)
    assert (text.count("def __init__"), text.count("def __eq__")) == (4, 2)
