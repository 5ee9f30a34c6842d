"""A base class for enums whose members declare more than a value. mypyc cannot compile this module."""

from enum import Enum
from typing import Any, Self


class DeclaredEnum(Enum):
    """An enum whose members are tuples, of which only the first item is the member's value."""

    value: str
    declaration: tuple[Any, ...]  # The remaining items.

    def __new__(cls, value: str, *declaration: Any) -> Self:
        """Create a member from the items of its tuple."""
        member = object.__new__(cls)
        member._value_, member.declaration = value, declaration
        return member
