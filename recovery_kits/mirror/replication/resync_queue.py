"""Decides which target is resynced next when several targets of a mirror need a resync.

Invariants:
- Only one leg is resynced at a time, because md restarts the resync of both legs when a second one is added.
- A full resync yields to a bitmap-based resync, which restores an in-sync replica sooner.
"""


class ResyncQueuedError(Exception):
    """Raised when a leg cannot be resynced yet, because another target's resync goes first."""


class ResyncQueue:
    """Grants the single resync slot of a mirror to one target at a time."""

    def __init__(self) -> None:
        self._node: str | None = None  # The target that holds the resync slot.
        self._full = False
        # Targets that wait for a bitmap-based resync, which preempts a full one.
        self._urgent: set[str] = set()

    @property
    def is_free(self) -> bool:
        """Return whether no target holds the resync slot."""
        return self._node is None

    def acquire(self, node: str, *, full: bool) -> None:
        """Acquire the resync slot for `node`, for a full or a bitmap-based resync.

        Raises `ResyncQueuedError` if another target holds the slot or has priority.
        """
        first = self._node or (min(self._urgent - {node}, default=None) if full else None)
        if first not in {None, node}:
            if not full:
                self._urgent.add(node)
            raise ResyncQueuedError(f"waiting for the resync of {first} to complete")
        self._urgent.discard(node)
        self._node, self._full = node, full

    def adopt(self, node: str, *, full: bool) -> None:
        """Assign the resync slot, if it is free, to a resync that a previous run of the agent started."""
        if self._node is None:
            self._node, self._full = node, full

    def must_yield(self, node: str) -> bool:
        """Return whether `node`'s full resync must yield to another target's bitmap-based resync."""
        return self._node == node and self._full and bool(self._urgent)

    def release(self, node: str) -> None:
        """Release the resync slot if `node` holds it, and remove `node` from the waiting targets."""
        self._urgent.discard(node)
        if self._node == node:
            self._node = None
