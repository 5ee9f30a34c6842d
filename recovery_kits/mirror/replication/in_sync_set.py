"""Proposes a mirror's set of in-sync replicas to the voters, and tracks which set they have agreed on.

Invariants:
- At most one proposal is in progress, and it is the newest one.
- A replica is `AgreedStatus.NO` only if the voters agreed on a set without it after the last proposal that
  included it.
"""

import asyncio
from collections.abc import Callable, Collection

from recovery_kits.contract import NotAgreed, Replicas
from recovery_kits.mirror.replication.leg_policy import AgreedStatus

_RETRY_INTERVAL_S = 0.5  # The delay before a rejected proposal is repeated.


class InSyncSet:
    """The set of nodes with an in-sync replica, both as the source wants it and as the voters have agreed."""

    def __init__(self, replicas: Replicas, log: Callable[[str], None], on_agreed: Callable[[], None]) -> None:
        """Create the tracker. `on_agreed` is called each time the voters agree on a proposed set."""
        self._replicas, self._log, self._on_agreed = replicas, log, on_agreed
        self._wanted: frozenset[str] | None = None
        # None until the first agreement: the voters may hold any set.
        self._agreed: frozenset[str] | None = None
        self._changed = asyncio.Event()
        self.last_error = ""  # The reason why the last proposal was rejected, or "".

    def agreed_status(self, node: str) -> AgreedStatus:
        """Return whether the voters have agreed that `node`'s replica is in sync.

        The result is UNKNOWN while a change is pending.
        """
        if self._agreed is None or self._wanted is None or (node in self._agreed) != (node in self._wanted):
            return AgreedStatus.UNKNOWN
        return AgreedStatus.YES if node in self._agreed else AgreedStatus.NO

    def is_listed(self, node: str) -> bool:
        """Return whether `node` is in the latest in-sync set that this agent has learned from the voters."""
        return node in self._replicas.in_sync()

    @property
    def is_empty(self) -> bool:
        """Return whether this agent has not learned any in-sync set from the voters, as for a new mirror."""
        return not self._replicas.in_sync()

    def is_going_down(self, node: str) -> bool:
        """Return whether the host of `node` is shutting down, so that its replica is about to disappear."""
        return self._replicas.is_going_down(node)

    def propose(self, nodes: Collection[str]) -> None:
        """Propose exactly `nodes` as the in-sync set.

        An empty set is ignored, so the previous set stays valid.
        """
        wanted = frozenset(nodes)
        if wanted and wanted != self._wanted:
            self._wanted = wanted
            self._changed.set()

    async def run(self) -> None:
        """Submit each new in-sync set to the voters until cancelled.

        A newer set cancels the pending proposal.
        """
        if self._wanted != self._agreed:  # An earlier call was cancelled before the agreement.
            self._changed.set()
        while True:
            await self._changed.wait()
            self._changed.clear()
            async with asyncio.TaskGroup() as group:
                agree = group.create_task(self._agree())
                await self._changed.wait()
                agree.cancel()

    async def _agree(self) -> None:
        """Submit the wanted in-sync set, retrying until the voters agree.

        Writes may then skip the other replicas.
        """
        assert self._wanted
        wanted = self._wanted
        while True:
            # From now on the voters may treat any proposed replica as in sync, even before they confirm it.
            self._agreed = None if self._agreed is None else self._agreed | wanted
            try:
                await self._replicas.agree(wanted)
            except NotAgreed as refusal:
                if self.last_error != str(refusal):
                    self._log(f"cannot report the in-sync replicas to the voters: {refusal}")
                self.last_error = str(refusal)
                await asyncio.sleep(_RETRY_INTERVAL_S)
            else:
                self.last_error, self._agreed = "", wanted
                self._on_agreed()
                return
