"""Decoding and safe display of untrusted text, such as edited files and the output of scripts and services.

Invariants:
- Sanitized text cannot move the terminal's cursor, change colours or change the writing direction.
- Sanitized text cannot forge an entry in a line-oriented log.
"""

import shlex
from json import detect_encoding

UNREADABLE = "\N{REPLACEMENT CHARACTER}"  # Replaces undecodable bytes and control characters.
PROGRESS_VARIABLE = "KAGE_PROGRESS_FILE"  # Names a file that receives the text of the progress line.
_LINE_SEPARATORS = (0x2028, 0x2029)  # The Unicode line and paragraph separators.
# The control characters for bidirectional text.
_BIDI_CONTROLS = (0x061C, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2066, 0x206A))
_UNPRINTABLE = (*range(32), *range(127, 160), *_LINE_SEPARATORS, *_BIDI_CONTROLS)
_PLAIN = dict.fromkeys(_UNPRINTABLE, UNREADABLE) | {ord("\n"): "\n", ord("\t"): "\t", ord("\r"): ""}
_ONE_LINE = _PLAIN | dict.fromkeys((ord("\n"), ord("\t"), *_LINE_SEPARATORS), " ")
# JSON encoders already escape the codes below 32.
_IN_JSON = {code: f"\\u{code:04x}" for code in _UNPRINTABLE if code >= 127}


def decode_text(content: bytes, errors: str = "replace") -> str:
    """Decode the contents of a UTF-8, UTF-16 or UTF-32 text file, and remove any byte order mark.

    Without that mark, UTF-16 and UTF-32 are recognized only if the first character is ASCII.
    """
    return content.decode(detect_encoding(content), errors)


def first_line(content: bytes) -> str:
    """Decode the contents of a text file, and return the first line without its line ending."""
    return decode_text(content).partition("\n")[0].partition("\r")[0]


def sanitize(text: str) -> str:
    """Return `text` with control characters replaced so that it is safe to print. Newlines and tabs are
    kept.
    """
    return text.translate(_PLAIN).encode(errors="replace").decode()


def one_line(text: str) -> str:
    """Return `text` as a single line that is safe to print. Newlines and tabs become spaces."""
    return text.translate(_ONE_LINE).encode(errors="replace").decode()


def shell_word(value: object) -> str:
    """Return a path or another free-form value as one shell word, for a command that an operator copies.

    The names of nodes, hierarchies, pools and resources never need quoting.
    """
    return shlex.quote(str(value))


def log_entry(text: str) -> str:
    """Sanitize `text` for a log, and indent its continuation lines so that they do not look like new
    entries.
    """
    return "\n    ".join(map(one_line, text.splitlines()))


def escape_json(json: str) -> str:
    """Return equivalent JSON in which the characters that could control a terminal are escaped."""
    return json.translate(_IN_JSON)


def is_nameable(path: str) -> bool:
    """Return whether a file's name is text that can be sent and printed, such as one with a wide space."""
    return path.isprintable() or not any(
        ord(char) in _UNPRINTABLE or 0xD800 <= ord(char) <= 0xDFFF for char in path
    )
