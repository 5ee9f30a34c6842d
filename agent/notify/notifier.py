"""Runs one task for each of a node's notification destinations. A reload restarts only those that have
changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agent.config.model import Config
from agent.config.schema.notify import CloudWatchParameters, NotifySetup
from agent.core.ids import NodeId
from agent.notify.cloudwatch import CloudWatch, NodeFigures
from agent.notify.cursor import Position, forget_all_but
from agent.notify.factory import Sessions, open_destination
from agent.notify.filters import Wants, homes
from agent.notify.metrics_publisher import Meter
from agent.notify.outbox import NoticeSource, Outbox, Tell

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _At:
    """A running destination: its worker, its task, and the configuration from which it was created."""

    made_from: object
    worker: Outbox | Meter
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
        figures: Callable[[], NodeFigures],
        tell: Tell,
    ) -> None:
        self._me, self._config, self._source, self._directory = me, config, source, directory
        self._figures, self._tell = figures, tell
        self._group: asyncio.TaskGroup | None = None
        self._sessions: Sessions | None = None
        self._at: dict[str, _At] = {}
        # Unfinished tasks by destination name, including cancelled workers and deletions of position files.
        self._ending: dict[str, set[asyncio.Task[None]]] = {}

    def wake(self) -> None:
        """Signal all destinations that the notice log has new entries. The call does not block."""
        for destination in self._at.values():
            destination.worker.wake()

    def use(self, config: Config) -> None:
        """Switch to the destinations in `config`, without interrupting those that are unchanged."""
        self._config = config
        if self._group is not None and self._sessions is not None:
            self._change(self._group, self._sessions)

    async def run(self) -> None:
        """Run the destinations' tasks until cancelled. Undelivered notices are sent after the agent
        restarts.
        """
        self._sessions = Sessions(self._config)
        try:
            async with asyncio.TaskGroup() as self._group:
                self._change(self._group, self._sessions)
                await self._tidy()
                await asyncio.Event().wait()
        finally:
            self._group = None
            self._sessions.close()

    def _change(self, group: asyncio.TaskGroup, sessions: Sessions) -> None:
        config = self._config
        wanted = {setup.name: setup for setup in config.notify}
        tag_hierarchies = homes(config)
        for name in list(self._at):
            if name not in wanted:
                self._end(name)
                self._begin(group, name, partial(self._forget, name))
            elif self._at[name].made_from != (wanted[name], tag_hierarchies):
                self._end(name)
        for name, setup in wanted.items():
            if name not in self._at:
                worker = self._worker(setup, sessions)
                task = self._begin(group, name, worker.run)
                self._at[name] = _At((setup, tag_hierarchies), worker, task)

    def _worker(self, setup: NotifySetup, sessions: Sessions) -> Outbox | Meter:
        cluster, notice_filter = self._config.cluster, Wants(setup.table, homes(self._config))
        destination = open_destination(setup, cluster.name, self._me, sessions)
        if isinstance(destination, CloudWatch):
            assert isinstance(setup.parameters, CloudWatchParameters), setup
            names, interval_ms = (
                [hierarchy.name for hierarchy in cluster.hierarchies],
                setup.parameters.interval_ms,
            )
            return Meter(
                setup.name,
                destination,
                notice_filter,
                self._source,
                figures=self._figures,
                hierarchies=names,
                interval_ms=interval_ms,
            )
        position = Position(self._directory, setup.name)
        return Outbox(
            setup.name,
            destination,
            notice_filter,
            self._source,
            position=position,
            cluster=cluster.name,
            node=self._me,
            tell=self._tell,
            language=setup.table.language,
        )

    def _begin(
        self, group: asyncio.TaskGroup, name: str, work: Callable[[], Awaitable[None]]
    ) -> asyncio.Task[None]:
        """Create a task that runs `work` after all earlier tasks for the destination `name` have finished."""
        predecessors = set(self._ending.get(name, ()))
        task = group.create_task(_after(predecessors, work), name=f"notify {name}")
        tasks = self._ending.setdefault(name, set())
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    def _end(self, name: str) -> None:
        self._at.pop(name).task.cancel()

    async def _forget(self, name: str) -> None:
        """Delete a removed destination's position, so that a later destination with the same name is treated
        as new.
        """
        try:
            await Position(self._directory, name).forget()
        except OSError as error:
            _log.warning(
                "cannot delete a notification position file in %s: %s", self._directory, error.strerror
            )

    async def _tidy(self) -> None:
        try:
            await forget_all_but(self._directory, [setup.name for setup in self._config.notify])
        except OSError as error:
            _log.warning("cannot delete unused position files in %s: %s", self._directory, error.strerror)


async def _after(before: set[asyncio.Task[None]], work: Callable[[], Awaitable[None]]) -> None:
    if before:
        await asyncio.wait(before)
    await work()
