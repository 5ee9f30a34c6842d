"""Proposes a mirror's set of in-sync replicas to the voters, and tracks which set they have agreed on.

Invariants:
- At most one proposal is in progress, and it is the newest one.
- A replica is `AgreedStatus.NO` only if the voters agreed on a set without it after the last proposal that
  included it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from recovery_kits.contract import NotAgreed, Replicas
from recovery_kits.mirror.replication.leg_policy import Usable

_AGAIN_S = 0.5  # The delay before a rejected proposal is repeated.


class AgreedCopies:
    """The set of nodes with an in-sync replica, both as the source wants it and as the voters have agreed."""

    def __init__(self, replicas: Replicas, log: Callable[[str], None], agreed: Callable[[], None]) -> None:
        """Create the tracker. `on_agreed` is called each time the voters agree on a proposed set."""
        self._replicas, self._log, self._tell_agreed = replicas, log, agreed
        self._wanted: frozenset[str] | None = None
        # None until the first agreement: the voters may hold any set.
        self._agreed: frozenset[str] | None = None
        self._changed = asyncio.Event()
        self.why = ""  # The reason why the last proposal was rejected, or "".

    def counted(self, node: str) -> Usable:
        """Return whether the voters have agreed that `node`'s replica is in sync.

        The result is UNKNOWN while a change is pending.
        """
        if self._agreed is None or self._wanted is None or (node in self._agreed) != (node in self._wanted):
            return Usable.UNKNOWN
        return Usable.YES if node in self._agreed else Usable.NO

    def listed(self, node: str) -> bool:
        """Return whether `node` is in the latest in-sync set that this agent has learned from the voters."""
        return node in self._replicas.in_sync()

    def whole(self, nodes: Collection[str]) -> None:
        """Propose exactly `nodes` as the in-sync set.

        An empty set is ignored, so the previous set stays valid.
        """
        wanted = frozenset(nodes)
        if wanted and wanted != self._wanted:
            self._wanted = wanted
            self._changed.set()

    async def tell(self) -> None:
        """Submit each new in-sync set to the voters until cancelled.

        A newer set cancels the pending proposal.
        """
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
                if self.why != str(refusal):
                    self._log(f"cannot report the in-sync replicas to the voters: {refusal}")
                self.why = str(refusal)
                await asyncio.sleep(_AGAIN_S)
            else:
                self.why, self._agreed = "", wanted
                self._tell_agreed()
                return
