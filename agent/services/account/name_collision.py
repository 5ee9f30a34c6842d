"""Detects another cluster that has the same name and arbiter, and would overwrite this cluster's votes.

Invariants:
- A collision only raises an alarm. It never affects a decision about ownership.
- If the arbiter is unavailable, the previous result remains in effect.
"""

import asyncio
import logging
import time
from collections.abc import Callable

from agent.arbiters.cluster_identity import cluster_fingerprint, find_name_collision
from agent.arbiters.contract import Arbiter, ArbiterRefusedError, ArbiterUnavailableError, Version
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.runtime.context import ServiceContext

INITIAL_DELAY_S = 30.0  # The delay before the first poll, because votes are more urgent at startup.
POLL_INTERVAL_S = 60.0
RETRY_INTERVAL_S = 5.0  # The interval while the status shows the error of the last poll.
SETTLED_POLLS = 4  # After this many polls without a change, another running cluster would have written too.

_log = logging.getLogger(__name__)


class NameCollisionDetector:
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
        self._version: Version | None = None
        self._unchanged = 0  # The number of consecutive polls without a change.
        # The error of the last poll, and the start of the outage. In a cluster without hierarchies, nothing
        # else calls the arbiter, so this is the only evidence of its state.
        self.last_error, self.failing_since = "", 0.0
        self.has_responded = False  # Whether any poll has succeeded.

    async def run(self) -> None:
        """Poll the arbiter for a name collision until cancelled. Return at once without an arbiter."""
        if self._arbiter is None:
            return
        await self._warm.wait()
        await asyncio.sleep(INITIAL_DELAY_S if self._context.config.cluster.hierarchies else 0)
        while True:
            try:
                await self.poll(self._arbiter)
                self.last_error, self.has_responded = "", True
            except (ArbiterUnavailableError, ArbiterRefusedError) as error:
                if not self.last_error:  # The voting code raises the alarm about arbiter outages.
                    _log.info("Cannot check the arbiter for other clusters with the same name: %s", error)
                    self.failing_since = time.time()
                self.last_error = str(error)
            is_shown = self.last_error and not self._context.config.cluster.hierarchies
            await asyncio.sleep(RETRY_INTERVAL_S if is_shown else POLL_INTERVAL_S)

    async def poll(self, arbiter: Arbiter) -> None:
        """Read the fingerprints from the arbiter, report a collision, and write this cluster's own if needed.

        Raise `ArbiterUnavailableError` or `ArbiterRefusedError` if the arbiter cannot be used.
        """
        config = self._context.config
        own = cluster_fingerprint(config, self._key_ids())
        fingerprints, version = await arbiter.read_fingerprints()
        self._unchanged = self._unchanged + 1 if version == self._version else 0
        self._version = version
        collision = find_name_collision(config.cluster.name, own, fingerprints)
        if collision is not None and collision.is_running:
            self._context.conditions.set(Kind.UNGUARDED, "cluster name", collision.warning)
        else:
            self._context.conditions.clear(
                Kind.UNGUARDED, "cluster name", message("only-cluster", name=config.cluster.name)
            )
        updated = fingerprints.after_poll(
            own, settled=self._unchanged >= SETTLED_POLLS, claims=bool(config.cluster.hierarchies)
        )
        if updated != fingerprints:
            await arbiter.write_fingerprints(updated, version)
