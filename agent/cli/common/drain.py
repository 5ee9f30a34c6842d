"""Descriptions of the progress of a drain, for the commands that show it or wait for it."""

from collections.abc import Sequence

from agent.api.reports.pools import PoolShown

_DRAIN_STAGES = {
    "sessions": "draining: waiting for sessions",
    "requests": "draining: waiting for requests in flight",
    "done": "drained and ready to stop",
}


def describe_drain(stage: str) -> str:
    """Describe the stage of a drain, or return "" if there is none."""
    return _DRAIN_STAGES.get(stage, stage)


def describe_pending_instances(pools: Sequence[PoolShown], name: str) -> str:
    """Describe the instances that the maintenance of a pool or worker has yet to stop, or return ""."""
    pending = []
    for pool in pools:
        for instance in pool.instances:
            if name not in {pool.name, instance.node}:
                continue
            subject = f"{pool.name} on {instance.node}"
            if instance.belongs and pool.maintenance:
                pending.append(f"{subject} stays, because the pool is in maintenance")
            elif instance.belongs:
                pending.append(f"{subject} stays until an instance on another worker serves clients")
            elif instance.state not in {"down", "lost"}:
                pending.append(f"{subject} is {describe_drain(instance.drain) or 'stopping'}")
    return "; ".join(pending)
