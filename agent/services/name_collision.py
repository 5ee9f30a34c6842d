"""Is this cluster the only one of its name at its arbiter? Two of one name take each other's votes.

Keeps: nothing is decided by the answer; an arbiter that can't be asked leaves the last one as it is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from agent.arbiters.cluster_identity import Namesake, mark_of, namesake
from agent.arbiters.contract import Arbiter, ArbiterRefused, ArbiterUnanswered, Version
from agent.core.effects import Kind, Severity
from agent.core.phrases import say
from agent.runtime.context import ServiceContext

FIRST_S = 30.0  # after the start, which has more urgent questions
EVERY_S = 60.0
SETTLED = 4  # looks without a change: the other cluster would have taken its turn

_log = logging.getLogger(__name__)


class OnlyCluster:
    """One agent's looks at the marks that clusters of its name left."""

    def __init__(
        self,
        context: ServiceContext,
        arbiter: Arbiter | None,
        warm: asyncio.Event,
        key_ids: Callable[[], tuple[bytes, ...]],
    ) -> None:
        """`warm` is set once the arbiter's client is loaded. `key_ids` returns the ids of the active keys."""
        self._context, self._arbiter, self._warm, self._key_ids = context, arbiter, warm, key_ids
        self.namesake: Namesake | None = None  # while it certainly runs
        self._version: Version | None = None
        self._unchanged = 0  # looks
        self._trouble = ""

    async def run(self) -> None:
        """Look now and then, until cancelled."""
        if self._arbiter is None:
            return
        await self._warm.wait()
        await asyncio.sleep(FIRST_S)
        while True:
            try:
                await self.look(self._arbiter)
                self._trouble = ""
            except (ArbiterUnanswered, ArbiterRefused) as error:
                if not self._trouble:  # whether votes can be had is told by those who need them
                    _log.info("clusters of the same name can't be looked for: %s", error)
                self._trouble = str(error)
            await asyncio.sleep(EVERY_S)

    async def look(self, arbiter: Arbiter) -> None:
        """Once; raises ArbiterUnanswered or ArbiterRefused."""
        config = self._context.config
        mine = mark_of(config, self._key_ids())
        marks, version = await arbiter.marks()
        self._unchanged = self._unchanged + 1 if version == self._version else 0
        self._version = version
        found = namesake(config.cluster.name, mine, marks)
        self._tell(found if found is not None and found.runs else None)
        following = marks.after_look_of(mine, settled=self._unchanged >= SETTLED)
        if following != marks:
            await arbiter.leave(following, version)

    def _tell(self, found: Namesake | None) -> None:
        """Once when it comes, and once when it has gone."""
        if found is not None and self.namesake is None:
            self._context.emit(Kind.UNGUARDED, Severity.ALARM, found.warning)
        elif found is None and self.namesake is not None:
            self._context.emit(Kind.UNGUARDED, Severity.INFO, say("only-cluster", name=self.namesake.name))
        self.namesake = found
