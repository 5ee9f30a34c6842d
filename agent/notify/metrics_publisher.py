"""Publishes a node's metrics to CloudWatch periodically.

A snapshot that cannot be published is not retried, because the next one supersedes it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from agent.core.effects import Notice
from agent.notify.cloudwatch import CloudWatch, NodeFigures
from agent.notify.contract import NotSent
from agent.notify.outbox import NoticeSource

_log = logging.getLogger(__name__)


class Meter:
    """The background task that periodically publishes metrics for one CloudWatch destination. Start it with
    `run`.
    """

    def __init__(
        self,
        name: str,
        cloudwatch: CloudWatch,
        wants: Callable[[Notice], bool],
        source: NoticeSource,
        *,
        figures: Callable[[], NodeFigures],
        hierarchies: Sequence[str],
        interval_ms: int,
    ) -> None:
        self._name, self._cloudwatch, self._wants, self._source = name, cloudwatch, wants, source
        self._figures, self._hierarchies, self._interval_s = figures, tuple(hierarchies), interval_ms / 1_000
        self._counted = source.last_id  # Notices up to this ID have been counted.
        self._alarms_made = self._fails = False

    def wake(self) -> None:
        """Do nothing, because new notices are counted at the next publishing interval."""

    async def run(self) -> None:
        """Publish the metrics at the configured interval until cancelled. Log only the first of consecutive
        failures.
        """
        await self._cloudwatch.warm_up()
        while True:
            try:
                await self._put()
            except NotSent as error:
                if not self._fails:
                    _log.warning("cannot publish metrics to the destination %s: %s", self._name, error)
                self._fails = True
            else:
                self._fails = False
            await asyncio.sleep(self._interval_s)

    async def _put(self) -> None:
        last_id = self._source.last_id
        new_entries = [entry for entry in self._source.all() if self._counted < entry.id <= last_id]
        await self._cloudwatch.put(sum(self._wants(entry.notice) for entry in new_entries), self._figures())
        self._counted = last_id
        if not self._alarms_made:
            await self._cloudwatch.put_alarms(self._hierarchies)
            self._alarms_made = True
