"""The identity of a process that is not part of a service, but that the service's stop terminates."""

from typing import NamedTuple


class Bystander(NamedTuple):
    """A process that keeps a filesystem busy. Its arguments are omitted, because they may contain secrets."""

    pid: int
    program: str
    user: str  # The name of a local account, or else the user ID.
