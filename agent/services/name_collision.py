"""Detects another cluster that has the same name and arbiter, and would overwrite this cluster's votes.

Invariants:
- A collision only raises an alarm. It never affects a decision about ownership.
- If the arbiter is unavailable, the previous result remains in effect.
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

FIRST_S = 30.0  # The delay before the first poll, because votes are more urgent at startup.
EVERY_S = 60.0
SETTLED = 4  # After this many polls without a change, another running cluster would have written too.

_log = logging.getLogger(__name__)


class OnlyCluster:
    """Polls the cluster fingerprints in the arbiter, and raises an alarm on a cluster name collision."""

    def __init__(
        self,
        context: ServiceContext,
        arbiter: Arbiter | None,
        warm: asyncio.Event,
        key_ids: Callable[[], tuple[bytes, ...]],
    ) -> None:
        """Initialize the detector.

        `warm` is set once the arbiter's client is loaded. `key_ids` returns the IDs of the active cluster
        keys.
        """
        self._context, self._arbiter, self._warm, self._key_ids = context, arbiter, warm, key_ids
        self.namesake: Namesake | None = None  # The other cluster, while it is known to be running.
        self._version: Version | None = None
        self._unchanged = 0  # The number of consecutive polls without a change.
        self._trouble = ""

    async def run(self) -> None:
        """Poll the arbiter for a name collision until cancelled. Return at once without an arbiter."""
        if self._arbiter is None:
            return
        await self._warm.wait()
        await asyncio.sleep(FIRST_S)
        while True:
            try:
                await self.look(self._arbiter)
                self._trouble = ""
            except (ArbiterUnanswered, ArbiterRefused) as error:
                if not self._trouble:  # Only log this, because the voting code reports arbiter outages.
                    _log.info("Cannot check the arbiter for other clusters with the same name: %s", error)
                self._trouble = str(error)
            await asyncio.sleep(EVERY_S)

    async def look(self, arbiter: Arbiter) -> None:
        """Read the fingerprints from the arbiter, report a collision, and write this cluster's own if needed.

        Raise `ArbiterUnanswered` or `ArbiterRefused` if the arbiter cannot be used.
        """
        config = self._context.config
        own = mark_of(config, self._key_ids())
        fingerprints, version = await arbiter.marks()
        self._unchanged = self._unchanged + 1 if version == self._version else 0
        self._version = version
        collision = namesake(config.cluster.name, own, fingerprints)
        self._tell(collision if collision is not None and collision.runs else None)
        updated = fingerprints.after_look_of(own, settled=self._unchanged >= SETTLED)
        if updated != fingerprints:
            await arbiter.leave(updated, version)

    def _tell(self, found: Namesake | None) -> None:
        """Raise an alarm when a name collision is first detected, and emit a notice when it is resolved."""
        if found is not None and self.namesake is None:
            self._context.emit(Kind.UNGUARDED, Severity.ALARM, found.warning)
        elif found is None and self.namesake is not None:
            self._context.emit(Kind.UNGUARDED, Severity.INFO, say("only-cluster", name=self.namesake.name))
        self.namesake = found
