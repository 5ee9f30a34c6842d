"""The evidence that a node has served a hierarchy's clients, in the form that peers and clients read."""

import msgspec

TRIAL = "trial"  # The topic of the readiness problem for a failed trial.


class ServiceView(msgspec.Struct, frozen=True, kw_only=True):
    """The last time at which a node served a hierarchy's clients, and the changes on the node since then."""

    served_time: float | None = None  # None if the node is not known to have served them.
    # The start of the node's record, or None if the record covers the hierarchy's whole existence.
    since_time: float | None = None
    changes: list[str] = []  # Any of "kernel", "packages", "configuration" and "files".
    changed_files: list[str] = []  # The first few of the changed files that the hierarchy relies on.
    # The node was still serving at `served_time`, so its service has ended up to a few minutes later.
    was_serving: bool = False


def is_untested(service: ServiceView | None) -> bool:
    """Return whether a node reports that it has no record of serving clients."""
    return service is not None and service.served_time is None
