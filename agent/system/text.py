"""What others wrote, such as an editor, a script or a service: how it is read, and how it is shown.

Keeps: where it is shown no character of it moves a cursor, changes a colour or turns the direction of
writing; and none begins a line where a line is an entry.
"""

from __future__ import annotations

import codecs

UNREADABLE = "\N{REPLACEMENT CHARACTER}"  # in the place of what isn't text
_BREAKS = (0x2028, 0x2029)  # lines and paragraphs, besides what control characters there are
_TURNS = (0x061C, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2066, 0x206A))  # the direction of writing
_UNPRINTABLE = (*range(32), *range(127, 160), *_BREAKS, *_TURNS)
_PLAIN = dict.fromkeys(_UNPRINTABLE, UNREADABLE) | {ord("\n"): "\n", ord("\t"): "\t", ord("\r"): ""}
_ONE_LINE = _PLAIN | dict.fromkeys((ord("\n"), ord("\t"), *_BREAKS), " ")
_IN_JSON = {code: f"\\u{code:04x}" for code in _UNPRINTABLE if code >= 127}  # the others are escaped already


def decoded(content: bytes, errors: str = "replace") -> str:
    """The text of a file, without a byte order mark.

    UTF-8, or UTF-16 as Windows saves it: known by its mark, or by the zero of a first ASCII character.
    """
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", errors)
    if 0 in content[:2]:
        return content.decode("utf-16-be" if content[0] == 0 else "utf-16-le", errors)
    return content.decode("utf-8-sig", errors)


def first_line(content: bytes) -> str:
    """Of a file, without its end."""
    return decoded(content).partition("\n")[0].partition("\r")[0]


def plain(text: str) -> str:
    """Its lines, as they are for the rest."""
    return text.translate(_PLAIN).encode(errors="replace").decode()


def one_line(text: str) -> str:
    """All of it in one."""
    return text.translate(_ONE_LINE).encode(errors="replace").decode()


def one_entry(text: str) -> str:
    """Of a log: none of its further lines looks like another entry."""
    return "\n    ".join(map(one_line, text.splitlines()))


def escaped(json: str) -> str:
    """The same JSON, which also shows as it is on a terminal."""
    return json.translate(_IN_JSON)
