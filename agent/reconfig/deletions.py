"""Reports the deletion of a hierarchy, and its effect on a later one that has its name.

Only a stopped hierarchy can be deleted, and the core retains that stop in case the deletion is undone. Only
an operator ends it, because no rule can tell a corrected hierarchy from a new one.
"""

from collections.abc import Iterator

from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.identity_conflicts import find_renames
from agent.core.ids import Instant, Tag
from agent.core.model import Cluster
from agent.core.text.phrases import message
from agent.runtime.view import ClusterView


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


def describe_inherited_stops(before: Cluster, after: Cluster, view: ClusterView) -> Iterator[str]:
    """Yield a warning for each hierarchy that a change has added under the name of a stopped one."""
    known = {spec.name for spec in before.hierarchies} | {new for _, new in find_renames(before, after)}
    for spec in after.hierarchies:
        if spec.name not in known and not spec.on_demand and view.is_held(spec.name):
            yield (
                f"{spec.name} stays out of service, because a hierarchy with that name was stopped before "
                f"its deletion. To start it, run: kage start {spec.name} --hierarchy"
            )
