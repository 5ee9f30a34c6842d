"""Classifies the errors that the MariaDB and MySQL clients print.

Sources: MariaDB's "Error Code Reference" and MySQL's "Error Message Reference".
"""

import re

from recovery_kits.contract import Check
from recovery_kits.databases.kit import REJECTED
from recovery_kits.databases.server import summarize_output

_ERROR = re.compile(
    r"^ERROR (?P<code>\d+)(?: \((?P<state>\w{5})\))?(?P<in_query> at line \d+)?:.*", re.MULTILINE
)
# The server does not respond, is shutting down, or has terminated the check's session.
_NOT_ACCEPTING = frozenset({2002, 2003, 2006, 2013, 1053, 1927})
_CLIENT_CODES = (range(2000, 3000), range(5000, 6000))
_TOO_MANY_CONNECTIONS = 1040
_ACCESS_DENIED = frozenset({1045, 1524, 1698})
_NOT_CURED_BY_MOVE = frozenset(
    {
        *(1021, 1114),  # A disk or a table is full.
        *(1037, 1038, 1041, 1135, 1206, 1226),  # Memory, threads, locks or a quota are exhausted.
        *(1205, 1317, 1969, 3024, 3572),  # The query waited for a lock, timed out or was interrupted.
        *(1820, 1862),  # The password has expired.
        *(1290, 1836),  # The server is configured as read-only.
    }
)
# Authentication, a deadlock, or a query that does not suit the schema or the user's privileges.
_STATES_NOT_CURED_BY_MOVE = ("28", "40", "0A", "23", "25", "3D", "42")
# ENOMEM, ENFILE, EMFILE, ENOSPC and EDQUOT, as quoted in the message of a storage error.
_EXHAUSTION = re.compile(r"\b(?:errno|errcode|error):? (?:12|23|24|28|122)\b", re.IGNORECASE)


def is_out_of_slots(output: str) -> bool:
    """Return whether the server has rejected a client with "Too many connections"."""
    error = _ERROR.search(output)
    return error is not None and int(error["code"]) == _TOO_MANY_CONNECTIONS


def is_in_first_line(output: str) -> bool:
    """Return whether a client has failed in the first line of its statements."""
    error = _ERROR.search(output)
    return error is not None and error["in_query"] == " at line 1"


def classify(program: str, user: str, output: str) -> Check | None:
    """Return the health that the output of a failed client implies.

    Return None if the server is not accepting connections yet. A rejected login is always UNKNOWN, because
    these servers reject one only for authentication and overload.
    """
    error = _ERROR.search(output)
    code = int(error["code"]) if error else 0
    if code in _NOT_ACCEPTING:
        return None
    if error is None or any(code in codes for codes in _CLIENT_CODES):
        return Check.unknown(f"{program} is running, but its client failed", output=summarize_output(output))
    if code in _ACCESS_DENIED:
        remedy = f"allow '{user}'@'localhost' to log in with socket authentication; see the kit's README"
        return Check.unknown(f"{REJECTED} ({remedy})", output=error[0])
    if (
        not error["in_query"]
        or code in _NOT_CURED_BY_MOVE
        or (error["state"] or "").startswith(_STATES_NOT_CURED_BY_MOVE)
        or _EXHAUSTION.search(error[0])
    ):
        return Check.unknown(REJECTED, output=error[0])
    return Check.failed(f"{program} failed the health check", output=error[0])
