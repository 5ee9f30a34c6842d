"""The maintenance period of a pool, which both its desired state and its status report contain."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class PoolMaintenance:
    """A period in which the cluster does not place, replace, recover or restart a pool's instances."""

    until_ms: int  # Unix time
    why: str = ""  # the reason that the operator gave
    stops: bool = False  # whether the instances are drained and stay stopped until the maintenance ends
