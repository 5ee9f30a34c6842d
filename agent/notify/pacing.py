"""Keeps a cluster's messages to one SNS topic below the rate at which SNS deactivates email subscriptions.

The nodes share the rate by time-division multiplexing on the wall clock, which needs no communication and so
also works in a partition. Clocks that differ can make slots coincide, but give no node more of them.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from agent.config.model import Config
from agent.core.ids import NodeId

SLOTS_PER_S = 5  # SNS allows 10 messages. The rest is for CloudWatch's alarms and for uneven latency.
WORKER_SLOTS_PER_S = 1  # All workers share these, so that their number does not delay an incident.


def find_slot(config: Config, me: NodeId) -> tuple[float, float]:
    """Return the period of a node's slots, and their offset in that period, in seconds."""
    if me in config.workers:
        sharers, rate = config.workers, WORKER_SLOTS_PER_S
    else:
        sharers, rate = config.cluster.nodes, SLOTS_PER_S - WORKER_SLOTS_PER_S * bool(config.workers)
    # A node that a change removes may still send its last notices.
    names = sorted({*sharers, me})
    return len(names) / rate, names.index(me) / rate


class TopicPacer:
    """Gives out this node's slots for each topic, to the destinations in the order of their requests."""

    def __init__(self, me: NodeId, get_config: Callable[[], Config]) -> None:
        self._me, self._get_config = me, get_config
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._not_before_s = dict[str, float]()

    @asynccontextmanager
    async def slot(self, topic: str) -> AsyncIterator[None]:
        """Wait for the next free slot, in which the caller makes one attempt to publish."""
        async with self._locks[topic]:
            period_s, offset_s = find_slot(self._get_config(), self._me)
            gap_s = max(0.0, self._not_before_s.get(topic, 0.0) - time.monotonic())
            await asyncio.sleep(gap_s + (offset_s - time.time() - gap_s) % period_s)
            # Neither an early timer nor a step of the clock may let a slot be used twice.
            self._not_before_s[topic] = time.monotonic() + period_s / 2
            yield
