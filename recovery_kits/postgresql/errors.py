"""Classifies PostgreSQL's errors by SQLSTATE, because their text depends on the server's language.

Source: PostgreSQL's manual, "PostgreSQL Error Codes".
"""

import re

from recovery_kits.contract import Check
from recovery_kits.databases.kit import REJECTED
from recovery_kits.postgresql import login

TOO_MANY_CONNECTIONS = "53300"
# The server is starting, stopping or restarting after a crash, or it has terminated the check's session.
_NOT_ACCEPTING = (login.NO_RESPONSE, "57P01", "57P02", "57P03")
_NOT_CURED_BY_MOVE = (
    *("53", "54", "55", "40", "57014"),  # Overload, a full disk, a limit, a lock, or a statement timeout.
    "28",  # Authentication.
    *("0A", "23", "25", "3D", "3F", "42"),  # The query does not suit the schema or the user's privileges.
)
_SQLSTATE = re.compile(r":  ([0-9A-Z]{5}): ")  # psql prints it after the severity, with VERBOSITY=verbose.
_DETAILS = re.compile(r"^(?: *\^|.*, \w+\.[cly]:\d+)$", re.MULTILINE)


def query_sqlstate(output: str) -> str:
    """Return the SQLSTATE of the last message in psql's verbose output, or "" if there is none."""
    return str(["", *_SQLSTATE.findall(output)][-1])


def without_query_details(output: str) -> str:
    """Remove the position marker and the source code location from psql's verbose output."""
    return _DETAILS.sub("", output)


def classify(sqlstate: str, message: str) -> Check | None:
    """Return the health that an error implies, or None if the server is not accepting connections yet."""
    if sqlstate in _NOT_ACCEPTING:
        return None
    if sqlstate == login.UNREACHABLE:
        return Check.failed("PostgreSQL is running, but cannot be reached on its socket", output=message)
    if not sqlstate or sqlstate.startswith(_NOT_CURED_BY_MOVE):
        return Check.unknown(REJECTED, output=message)
    return Check.failed("PostgreSQL failed the health check", output=message)
