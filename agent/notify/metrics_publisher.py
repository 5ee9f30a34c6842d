"""Publishes a node's metrics to CloudWatch periodically.

A snapshot that cannot be published is not retried, because the next one supersedes it.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from agent.core.effects import Kind, Notice
from agent.core.text.phrases import message
from agent.notify.cloudwatch import CloudWatch, NodeMetrics
from agent.notify.conditions import Conditions
from agent.notify.contract import NotSentError
from agent.notify.outbox import NoticeSource

_log = logging.getLogger(__name__)


class MetricsPublisher:
    """The background task that periodically publishes metrics for one CloudWatch destination. Start it with
    `run`.
    """

    def __init__(
        self,
        name: str,
        cloudwatch: CloudWatch,
        notice_filter: Callable[[Notice], bool],
        source: NoticeSource,
        *,
        get_metrics: Callable[[], NodeMetrics],
        hierarchies: Sequence[str],
        interval_ms: int,
        conditions: Conditions,
    ) -> None:
        self._conditions = conditions
        self._name, self._cloudwatch, self._notice_filter, self._source = (
            name,
            cloudwatch,
            notice_filter,
            source,
        )
        self._get_metrics, self._hierarchies, self._interval_s = (
            get_metrics,
            tuple(hierarchies),
            interval_ms / 1_000,
        )
        self._last_counted_id = source.last_id  # Notices up to this ID have been counted.
        self._alarms_created = self._failing = False

    def wake(self) -> None:
        """Do nothing, because new notices are counted at the next publishing interval."""

    async def run(self) -> None:
        """Publish the metrics at the configured interval until cancelled. Log only the first of consecutive
        failures.
        """
        await self._cloudwatch.warm_up()
        while True:
            try:
                await self._publish()
            except NotSentError as error:
                if not self._failing:
                    _log.warning("cannot publish metrics to the destination %s: %s", self._name, error)
                else:
                    text = message("destination-fails", name=self._name, why=str(error))
                    self._conditions.set(Kind.DESTINATION_FAILED, self._name, text)
                self._failing = True
            else:
                self._conditions.clear(
                    Kind.DESTINATION_FAILED, self._name, message("destination-works", name=self._name)
                )
                self._failing = False
            await asyncio.sleep(self._interval_s)

    async def _publish(self) -> None:
        if (metrics := self._get_metrics()).may_be_clone:
            return
        last_id = self._source.last_id
        new_entries = [entry for entry in self._source.all() if self._last_counted_id < entry.id <= last_id]
        await self._cloudwatch.put(sum(self._notice_filter(entry.notice) for entry in new_entries), metrics)
        self._last_counted_id = last_id
        if not self._alarms_created:
            await self._cloudwatch.put_alarms(self._hierarchies)
            self._alarms_created = True
