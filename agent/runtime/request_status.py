"""The status of a request. Pure modules import it from here, because `result` imports the RPC layer."""

from enum import Enum


class Status(Enum):
    """The outcome of a request: done, pending or rejected."""

    DONE = "done"
    PENDING = "pending"  # accepted, and still in progress
    REJECTED = "rejected"
