"""Handles Auto Scaling scale-in: drains leaving instances, then completes their lifecycle hook.

Invariants:
- Leaving backends are neither drained nor released while no other backend is healthy. The hook's own timeout
  terminates their instances.
- Only the configured hook is completed, and only by the active load balancer.
- A hook is completed only after the instance has had no request in any pool for an idle period. If a request
  may have been missed, the idle period starts again.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.aws import AwsError
from recovery_kits.contract import Finding, Permission, Tools
from recovery_kits.haproxy import discovery
from recovery_kits.haproxy.discovery import TERMINATING_WAIT, DiscoveredBackend
from recovery_kits.haproxy.members import BackendStats
from recovery_kits.haproxy.parameters import HaproxyParameters

IDLE_S = 60.0  # The idle period before an instance is released.
SESSION_IDLE_S = 600.0  # The idle period with session affinity, after which the sessions count as ended.
_TERMINATING = "autoscaling:EC2_INSTANCE_TERMINATING"
_GROUP_ARN_PREFIX = "arn:{partition}:autoscaling:{region}:{account}:autoScalingGroup:*:autoScalingGroupName/"
# The AWS error code if the lifecycle action was already completed, has timed out or does not exist.
_NO_PENDING_ACTION = "ValidationError"


def leaving_backends(
    backends: Sequence[BackendStats], discovered: Mapping[str, DiscoveredBackend], drained: Collection[str]
) -> set[str]:
    """Return the backends to drain because they are leaving their Auto Scaling group or are no longer in EC2.

    `drained` names the backends that are drained for other reasons. Return an empty set if no other healthy
    backend would remain to accept new clients.
    """
    if not discovered:
        return set()
    leaving = {
        backend.name
        for backend in backends
        if backend.name not in discovered or discovered[backend.name].is_leaving
    }
    remaining = [
        backend for backend in backends if backend.name not in leaving and backend.name not in drained
    ]
    return leaving if any(backend.answers and backend.state != "closing" for backend in remaining) else set()


def permissions(parameters: HaproxyParameters) -> Iterator[Permission]:
    """Yield the IAM permissions to read the pools' Auto Scaling groups and complete the lifecycle hook."""
    groups = [pool.settings.group for pool in parameters.pool.with_others if pool.settings.group]
    if groups:
        yield Permission(why="FindMembers", actions=("autoscaling:DescribeAutoScalingGroups",))
    if parameters.lifecycle_hook is not None:
        yield Permission(why="FindMembers", actions=("autoscaling:DescribeLifecycleHooks",))
        actions = ("autoscaling:CompleteLifecycleAction",)
        yield Permission(
            why="LetMembersGo",
            actions=actions,
            resources=tuple(f"{_GROUP_ARN_PREFIX}{group}" for group in groups),
        )


class _IdlePeriod(NamedTuple):
    """The period during which the backends of one instance have received no requests."""

    totals: tuple[int, ...]  # The request count of each backend since HAProxy's last reload.
    since_s: float  # The start of the period, in monotonic seconds.


class LifecycleHook:
    """Completes one load balancer's termination lifecycle hook in one Auto Scaling group.

    Idle periods are valid only while `poll` is called regularly, so create a new object after an
    interruption.
    """

    def __init__(self, name: str, group: str, tools: Tools, *, has_affinity: bool) -> None:
        self._name, self._group, self._tools, self._has_affinity = name, group, tools, has_affinity
        self._idle_periods: dict[str, _IdlePeriod] = {}  # Keyed by instance ID.
        self._completed = set[str]()  # The instances whose lifecycle action needs no further call.
        self._retry_at_s = 0.0  # The earliest monotonic time for another call after a failure.

    async def poll(self, backends: Sequence[tuple[DiscoveredBackend, BackendStats]]) -> None:
        """Update the idle periods, and complete the hook for at most one sufficiently idle instance.

        `backends` must contain the backends of all pools that use this Auto Scaling group. Makes at most one
        AWS call.
        """
        now = time.monotonic()
        waiting = {
            discovered.instance: [stats for other, stats in backends if other.instance == discovered.instance]
            for discovered, _ in backends
            if discovered.state == TERMINATING_WAIT
        }
        self._completed &= waiting.keys()
        idle = {
            instance: tuple(backend.total for backend in instance_backends)
            for instance, instance_backends in waiting.items()
            if all(map(_is_idle, instance_backends)) and instance not in self._completed
        }
        self._idle_periods = {
            instance: period
            if (period := self._idle_periods.get(instance)) is not None and period.totals == totals
            else _IdlePeriod(totals, now)
            for instance, totals in idle.items()
        }
        due = [
            instance
            for instance, period in self._idle_periods.items()
            if now - period.since_s >= self._required_idle_s(waiting[instance])
        ]
        if due and now >= self._retry_at_s:
            await self._complete(due[0], waiting[due[0]][0].name)

    async def findings(self) -> list[Finding]:
        """Check that the lifecycle hook exists and that its timeout is long enough for a drain.

        All findings are notes, because the load balancer serves clients without the hook.
        """
        group = self._group
        try:
            response = await self._tools.aws.call(
                "autoscaling", "describe_lifecycle_hooks", AutoScalingGroupName=group
            )
        except AwsError as error:
            remedy = error.step or (
                "check that `members_by` names the group and that the Auto Scaling API is reachable"
            )
            return [Finding(str(error), remedy, certain=not error.unanswered, note=True)]
        hooks = {entry["LifecycleHookName"]: entry for entry in response["LifecycleHooks"]}
        hook = hooks.get(self._name, {})
        min_timeout_s = round(
            discovery.REFRESH_INTERVAL_S + (SESSION_IDLE_S if self._has_affinity else IDLE_S)
        )
        if hook.get("LifecycleTransition") != _TERMINATING:
            problem = f"the Auto Scaling group {group} has no termination lifecycle hook named {self._name}"
        elif hook["HeartbeatTimeout"] < min_timeout_s:
            problem = (
                f"the lifecycle hook {self._name} times out after {hook['HeartbeatTimeout']} s, but draining "
                f"a backend can take {min_timeout_s} s"
            )
        else:
            return []
        remedy = (
            f"aws autoscaling put-lifecycle-hook --auto-scaling-group-name {group} --lifecycle-hook-name "
            f"{self._name} --lifecycle-transition {_TERMINATING} --heartbeat-timeout 1800 "
            "--default-result CONTINUE"
        )
        return [Finding(problem, remedy, note=True)]

    def _required_idle_s(self, backends: Sequence[BackendStats]) -> float:
        """Return how many seconds the backends of one instance must be idle before the hook is completed."""
        may_have_sessions = self._has_affinity and any(
            backend.state in {"draining", "closing"} for backend in backends
        )
        return SESSION_IDLE_S if may_have_sessions else IDLE_S

    async def _complete(self, instance: str, backend: str) -> None:
        try:
            await self._tools.aws.call(
                "autoscaling",
                "complete_lifecycle_action",
                authority=self._tools.authority,
                AutoScalingGroupName=self._group,
                LifecycleHookName=self._name,
                InstanceId=instance,
                LifecycleActionResult="CONTINUE",  # ABANDON would skip the group's other lifecycle hooks.
            )
        except AwsError as error:
            self._tools.log(
                f"backend {backend} is drained, but completing its lifecycle hook failed: {error}"
            )
            if error.code != _NO_PENDING_ACTION:
                self._retry_at_s = time.monotonic() + discovery.REFRESH_INTERVAL_S
                return
        else:
            self._tools.log(
                f"backend {backend} is drained; completed the lifecycle hook so that {instance} can terminate"
            )
        self._completed.add(instance)


def _is_idle(backend: BackendStats) -> bool:
    return backend.state != "up" and not backend.under_way and not backend.waiting
