"""Runs one task for each of a node's notification destinations. A reload restarts only those that have
changed.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agent.config.model import Config
from agent.config.schema.notify import CloudWatchParameters, NotifySetup
from agent.core.effects import Kind
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.notify.cloudwatch import CloudWatch, NodeMetrics
from agent.notify.conditions import Conditions
from agent.notify.cursor import PositionFile, delete_positions_except
from agent.notify.factory import RegionalSessions, open_destination
from agent.notify.filters import NoticeFilter, hierarchies_by_tag
from agent.notify.metrics_publisher import MetricsPublisher
from agent.notify.outbox import NoticeSource, Outbox
from agent.notify.pacing import TopicPacer

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _RunningDestination:
    """A running destination: its worker, its task, and the configuration from which it was created."""

    settings: object
    worker: Outbox | MetricsPublisher
    task: asyncio.Task[None]


class Notifier:
    """Delivers the notices in `source` to all configured notification destinations.

    `directory` stores each destination's delivery position.
    """

    def __init__(
        self,
        me: NodeId,
        config: Config,
        source: NoticeSource,
        *,
        directory: Path,
        get_metrics: Callable[[], NodeMetrics],
        conditions: Conditions,
    ) -> None:
        self._me, self._config, self._source, self._directory = me, config, source, directory
        self._get_metrics, self._conditions = get_metrics, conditions
        self._pacer = TopicPacer(me, lambda: self._config)
        self._group: asyncio.TaskGroup | None = None
        self._sessions: RegionalSessions | None = None
        self._running: dict[str, _RunningDestination] = {}
        # Unfinished tasks by destination name, including cancelled workers and deletions of position files.
        self._unfinished_tasks: dict[str, set[asyncio.Task[None]]] = {}

    def wake(self) -> None:
        """Signal all destinations that the notice log has new entries. The call does not block."""
        for destination in self._running.values():
            destination.worker.wake()

    def reconfigure(self, config: Config) -> None:
        """Switch to the destinations in `config`, without interrupting those that are unchanged."""
        self._config = config
        if self._group is not None and self._sessions is not None:
            self._reconcile(self._group, self._sessions)

    async def run(self) -> None:
        """Run the destinations' tasks until cancelled. Undelivered notices are sent after the agent
        restarts.
        """
        self._sessions = RegionalSessions(self._config)
        try:
            async with asyncio.TaskGroup() as self._group:
                self._reconcile(self._group, self._sessions)
                await self._delete_unused_positions()
                await asyncio.Event().wait()
        finally:
            self._group = None
            self._sessions.close()

    def _reconcile(self, group: asyncio.TaskGroup, sessions: RegionalSessions) -> None:
        config = self._config
        wanted = {setup.name: setup for setup in config.notify}
        tag_hierarchies = hierarchies_by_tag(config)
        # The peers need the closing event, because they choose the sender of an incident by these events.
        for condition in self._conditions.active():
            if condition.kind is Kind.DESTINATION_FAILED and (name := condition.subject) not in wanted:
                self._conditions.clear(
                    Kind.DESTINATION_FAILED, name, message("destination-changed", name=name)
                )
        for name in list(self._running):
            if name not in wanted:
                self._stop(name)
                self._start_task(group, name, partial(self._delete_position, name))
            elif self._running[name].settings != (wanted[name], tag_hierarchies):
                self._stop(name)
        for name, setup in wanted.items():
            if name not in self._running:
                worker = self._create_worker(setup, sessions)
                task = self._start_task(group, name, worker.run)
                self._running[name] = _RunningDestination((setup, tag_hierarchies), worker, task)

    def _create_worker(self, setup: NotifySetup, sessions: RegionalSessions) -> Outbox | MetricsPublisher:
        cluster, notice_filter = (
            self._config.cluster,
            NoticeFilter(setup.table, hierarchies_by_tag(self._config)),
        )
        destination = open_destination(
            setup, cluster.name, self._me, sessions, secrets=self._config.secrets, pacer=self._pacer
        )
        if isinstance(destination, CloudWatch):
            assert isinstance(setup.parameters, CloudWatchParameters), setup
            names, interval_ms = (
                [hierarchy.name for hierarchy in cluster.hierarchies],
                setup.parameters.interval_ms,
            )
            return MetricsPublisher(
                setup.name,
                destination,
                notice_filter,
                self._source,
                get_metrics=self._get_metrics,
                hierarchies=names,
                interval_ms=interval_ms,
                conditions=self._conditions,
            )
        position = PositionFile(self._directory, setup.name)
        return Outbox(
            setup.name,
            destination,
            notice_filter,
            self._source,
            position=position,
            cluster=cluster.name,
            node=self._me,
            conditions=self._conditions,
            language=setup.table.language,
            with_output=setup.table.include_output,
            may_be_clone=lambda: self._get_metrics().may_be_clone,
        )

    def _start_task(
        self, group: asyncio.TaskGroup, name: str, work: Callable[[], Awaitable[None]]
    ) -> asyncio.Task[None]:
        """Create a task that runs `work` after all earlier tasks for the destination `name` have finished."""
        predecessors = set(self._unfinished_tasks.get(name, ()))
        task = group.create_task(_run_after(predecessors, work), name=f"notify {name}")
        tasks = self._unfinished_tasks.setdefault(name, set())
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    def _stop(self, name: str) -> None:
        self._running.pop(name).task.cancel()

    async def _delete_position(self, name: str) -> None:
        """Delete a removed destination's position, so that a later destination with the same name is treated
        as new.
        """
        try:
            await PositionFile(self._directory, name).delete()
        except OSError as error:
            _log.warning(
                "cannot delete a notification position file in %s: %s", self._directory, error.strerror
            )

    async def _delete_unused_positions(self) -> None:
        try:
            await delete_positions_except(self._directory, [setup.name for setup in self._config.notify])
        except OSError as error:
            _log.warning("cannot delete unused position files in %s: %s", self._directory, error.strerror)


async def _run_after(predecessors: set[asyncio.Task[None]], work: Callable[[], Awaitable[None]]) -> None:
    if predecessors:
        await asyncio.wait(predecessors)
    await work()
