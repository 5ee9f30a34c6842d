"""Remembers the followed sets with which a hierarchy has never run on this node.

The journal of an installed set is kept until the hierarchy is in service here.

Invariants:
- Nothing is restored. The operator only gets the command that does it.
- A set counts only while all of its files are as they were installed, so the command discards no later edit.
"""

import logging
from collections.abc import Callable

from agent.api.reports.causes import UntriedSettings
from agent.core.ids import HierarchyId
from agent.readiness.comparison.scope import Scope
from agent.readiness.follow.staging import Journal, describe_restore, list_paths
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner

DISK_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)


class UntriedSets:
    """The untried sets of all hierarchies. A hierarchy without `follow` causes no disk access."""

    def __init__(self, context: ServiceContext, scope_of: Callable[[HierarchyId], Scope]) -> None:
        self._context = context
        self._scope_of = scope_of
        self._disk = DiskRunner(DISK_TIMEOUT_S)

    async def find(self, name: HierarchyId) -> UntriedSettings | None:
        """Return the latest untried set that is still in place, or None."""
        if name not in self._context.config.follow:
            return None
        try:
            staged = await self._disk.run(self._journal(name).find_untried)
        except OSError as error:
            _log.warning("Cannot read which settings of %s have followed: %s", name, error)
            return None
        if staged is None:
            return None
        files = list_paths([file.path for file in staged.files])
        return UntriedSettings(files=files, restore_command=describe_restore(staged))

    async def forget_if_running(self, name: HierarchyId) -> None:
        """Forget the sets of a hierarchy if it is in service on this node."""
        context = self._context
        local = context.cluster.local_hierarchies().get(name) if name in context.config.follow else None
        if local is None or not local.in_service or local.failure or local.unrepaired:
            return
        if local.all_active or local.has_stopped_resource:
            try:
                await self._disk.run(self._journal(name).forget_untried)
            except OSError as error:
                _log.warning("Cannot record that %s has run with its followed settings: %s", name, error)

    def _journal(self, name: HierarchyId) -> Journal:
        return Journal(self._context.state_dir, name, self._scope_of(name))
