"""Shortens the `value` column of the generated tables of keys.

The descriptions of types are written for error messages, which must stand alone. A reference page defines
names and paths once, and links to the list of event kinds.
"""

import re

_REPLACEMENTS = (
    (r'a name of at most 63 letters, .*? such as "app-01"', "a name"),
    (r'an absolute path such as "/mnt/data"', "an absolute path"),
    (r'a list, where each item is "path-up", .*', "a list of [event kinds](events.md)"),
    (r"a list, where each item is a string$", "a list of strings"),
    (r"a list, where each item is an absolute path$", "a list of absolute paths"),
    (r"a list of at least 1 item, where each item is a string$", "a non-empty list of strings"),
)
_ROW = re.compile(r"^(\| `\w+` \| )(.*?)(?= \| )", re.MULTILINE)


def shorten_values(page: str) -> str:
    """Return `page` with the short description of each common type in its tables."""
    return _ROW.sub(lambda row: row[1] + _shorten(row[2]), page)


def _shorten(description: str) -> str:
    for pattern, replacement in _REPLACEMENTS:
        description = re.sub(pattern, replacement, description)
    return description
