"""Separates a deleted hierarchy from a later one that has its name.

Only a stopped hierarchy can be deleted, and the core retains that stop in case the deletion is undone.

Invariants:
- A hierarchy that returns with the resources of an earlier version stays stopped, and so does a renamed one.
"""

from __future__ import annotations

import asyncio
import tomllib
from collections.abc import Iterator, Sequence

from agent.config.model import Config
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.identity_conflicts import find_renames
from agent.core.ids import HierarchyId, Instant, Tag
from agent.core.messages import BringInService
from agent.core.model import Cluster
from agent.core.text.phrases import message
from agent.reconfig.history import Version
from agent.runtime.context import ServiceContext

START_ATTEMPTS, RETRY_S = 20, 0.25  # No node is eligible until it has probed the new resources.


def deletion_notices(before: Cluster, after: Cluster, at: Instant) -> Iterator[Notice]:
    """Yield a notice for each deleted hierarchy or resource, which ends its outage in the history."""
    remaining = {spec.name: {resource.tag for resource in spec.resources} for spec in after.hierarchies}
    for spec in before.hierarchies:
        tags: list[Tag | None] = [None]
        if spec.name in remaining:
            tags = [resource.tag for resource in spec.resources if resource.tag not in remaining[spec.name]]
        for tag in tags:
            text = message("config-deleted", name=tag or spec.name)
            yield notify(at, Kind.CONFIG_LOADED, Severity.INFO, text, hierarchy=spec.name, tag=tag).notice


async def start_successors(
    context: ServiceContext, before: Config, versions: Sequence[Version], user: str
) -> None:
    """Start each hierarchy that the change from `before` has added, if it has inherited a stop.

    `versions` is the history before that change.
    """
    config = context.config
    known = {spec.name for spec in before.cluster.hierarchies}
    known.update(new for _, new in find_renames(before.cluster, config.cluster))
    for spec in config.cluster.hierarchies:
        if spec.name in known or spec.on_demand or not context.cluster.is_held(spec.name):
            continue
        if await asyncio.to_thread(_has_returned, spec.name, config.text, versions):
            continue
        for _ in range(START_ATTEMPTS):
            if (await context.submit(BringInService(hierarchy=spec.name), user)).accepted:
                break
            await asyncio.sleep(RETRY_S)


def _has_returned(name: HierarchyId, text: str, versions: Sequence[Version]) -> bool:
    resources = _read_resources(text, name)
    return any(_read_resources(version.text, name) == resources for version in reversed(versions))


def _read_resources(text: str, name: HierarchyId) -> object:
    return tomllib.loads(text).get("hierarchy", {}).get(name, {}).get("resource")
