"""Quoting of values in HAProxy's configuration file.

Source: HAProxy 2.6, configuration manual, section 2.2.
"""


def quoted(text: object) -> str:
    """Quote a value so that HAProxy's configuration parser reads it as one literal argument."""
    inner = str(text).replace("'", "'\\''")
    return f"'{inner}'"
