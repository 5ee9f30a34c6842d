"""Handles Auto Scaling scale-in: drains leaving instances, then completes their lifecycle hook.

Invariants:
- Leaving backends are neither drained nor released while no other backend is healthy. The hook's own timeout
  terminates their instances.
- Only the configured hook is completed, and only by the active load balancer.
- A hook is completed only after the instance's drain (`agent.plan.pools.drain`) is done in every pool.
"""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from agent.aws import AwsError
from agent.plan.pools.drain import DrainLimits, Stage
from agent.system.text import shell_word
from recovery_kits.contract import Finding, Permission, Tools
from recovery_kits.haproxy import discovery
from recovery_kits.haproxy.discovery import TERMINATING_WAIT, DiscoveredBackend
from recovery_kits.haproxy.members import BackendStats
from recovery_kits.haproxy.parameters import HaproxyParameters

# How long a drain must stay done before its instance is released. During a reload of HAProxy, a poll can miss
# the latest requests of the replaced worker process.
IDLE_S = 5.0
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


class LifecycleHook:
    """Completes one load balancer's termination lifecycle hook in one Auto Scaling group.

    The object relies on regular calls of `poll`, so create a new one after an interruption.
    """

    def __init__(self, name: str, group: str, tools: Tools, *, limits: DrainLimits) -> None:
        self._name, self._group, self._tools, self._limits = name, group, tools, limits
        self._done_since_s: dict[str, float] = {}  # Since when each instance's drain has been done.
        self._completed = set[str]()  # The instances whose lifecycle action needs no further call.
        self._retry_at_s = 0.0  # The earliest monotonic time for another call after a failure.

    async def poll(self, backends: Sequence[tuple[DiscoveredBackend, BackendStats]]) -> None:
        """Complete the hook for at most one instance whose drain is done.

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
        self._done_since_s = {
            instance: self._done_since_s.get(instance, now)
            for instance, instance_backends in waiting.items()
            if instance not in self._completed
            and all(backend.drain == Stage.DONE.value for backend in instance_backends)
        }
        due = [instance for instance, since_s in self._done_since_s.items() if now - since_s >= IDLE_S]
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
        min_timeout_s = round(discovery.REFRESH_INTERVAL_S + self._limits.total_s + IDLE_S)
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
            "aws autoscaling put-lifecycle-hook --auto-scaling-group-name "
            f"{shell_word(group)} --lifecycle-hook-name "
            f"{shell_word(self._name)} --lifecycle-transition {_TERMINATING} "
            f"--heartbeat-timeout {min(max(1_800, min_timeout_s), 7_200)} --default-result CONTINUE"
        )
        return [Finding(problem, remedy, note=True)]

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
