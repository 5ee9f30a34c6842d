"""Starts a new hierarchy that has the name of a deleted one, whose stop the voters still remember."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from agent.api.reports import HierarchyView
from agent.health.goals import Observation
from agent.protect.cluster import Cluster
from recovery_kits.systemd import guard


@contextmanager
def lifted(cluster: Cluster, name: str, running: Sequence[str]) -> Iterator[None]:
    """Lift any hold on the hierarchy that the block adds, and keep its guarded `running` units running."""

    def start_if_held(view: HierarchyView) -> Observation:
        if view.owner is None and view.held and view.nodes[cluster.me].phase == "stopped":
            response = cluster.client.bring_in_service(name, cluster.me)
            return Observation(text=response.text)
        return Observation(reached=view.owner is not None)

    for unit in running:
        guard.allow_start(unit)
        guard.set_released(unit, released=True)
    try:
        yield
        cluster.await_goal(name, start_if_held)
    finally:
        for unit in running:
            guard.set_released(unit, released=False)
