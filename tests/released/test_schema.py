"""Tests that a recorded schema reveals incompatible changes."""

import msgspec

from tests.released.offered import breaking_changes
from tests.released.schema import schema


def test_schema_reveals_change_of_any_struct_in_a_union() -> None:
    def union(field: str):
        return msgspec.defstruct("First", [(field, int)], tag=True) | msgspec.defstruct("Last", [], tag=True)

    assert "type First: old is gone" in breaking_changes(schema(union("new")), schema(union("old")))
