"""Members that their Auto Scaling group takes away: who is drained, and when an instance may end.

Keeps:
- the last members that work are neither drained nor let go: the hook's own time limit ends them;
- only the hook that the file names is completed, only by the balancer in service, and only once the
  instance has had no request in any pool for a while. Where that isn't certain, the time begins again.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.aws import AwsError
from recovery_kits.contract import Finding, Permission, Tools
from recovery_kits.haproxy import discovery
from recovery_kits.haproxy.configuration import REPLACED_ENDS_S
from recovery_kits.haproxy.discovery import WAITS, Found
from recovery_kits.haproxy.members import SeenMember
from recovery_kits.haproxy.parameters import HaproxyParameters

QUIET_S: float = REPLACED_ENDS_S  # a worker that a reload has replaced may not tell of its requests
SESSION_IDLE_S = 600.0  # with affinity: then its clients are taken to have gone
_TERMINATING = "autoscaling:EC2_INSTANCE_TERMINATING"
_GROUP = "arn:{partition}:autoscaling:{region}:{account}:autoScalingGroup:*:autoScalingGroupName/"
_NOTHING_WAITS = "ValidationError"  # the hook was completed before, its time is over, or there is none


def to_drain(members: Sequence[SeenMember], found: Mapping[str, Found], drained: Collection[str]) -> set[str]:
    """Those that leave, or have left; `drained`: who gets no clients for other reasons."""
    if not found:
        return set()
    leaving = {each.name for each in members if each.name not in found or found[each.name].is_leaving}
    others = [each for each in members if each.name not in leaving and each.name not in drained]
    return leaving if any(each.answers and each.state != "closing" for each in others) else set()


def permissions(parameters: HaproxyParameters) -> Iterator[Permission]:
    """What Auto Scaling is asked and told."""
    groups = [each.settings.group for each in parameters.pool.with_others if each.settings.group]
    if groups:
        yield Permission(why="FindMembers", actions=("autoscaling:DescribeAutoScalingGroups",))
    if parameters.lifecycle_hook is not None:
        yield Permission(why="FindMembers", actions=("autoscaling:DescribeLifecycleHooks",))
        actions = ("autoscaling:CompleteLifecycleAction",)
        yield Permission(
            why="LetMembersGo", actions=actions, resources=tuple(f"{_GROUP}{each}" for each in groups)
        )


class _Quiet(NamedTuple):
    totals: tuple[int, ...]  # of its members' requests, since HAProxy's last reload
    since_s: float


class Hook:
    """One balancer's lifecycle hook in one group. Make another one after a break in `look`."""

    def __init__(self, name: str, group: str, tools: Tools, *, has_affinity: bool) -> None:
        self._name, self._group, self._tools, self._has_affinity = name, group, tools, has_affinity
        self._quiet: dict[str, _Quiet] = {}  # by instance, as the next
        self._done = set[str]()
        self._again_s = 0.0

    async def look(self, members: Sequence[tuple[Found, SeenMember]]) -> None:
        """Let the first instance go that is done; it may take as long as a call does.

        `members`: of all pools that this group is behind.
        """
        now = time.monotonic()
        waiting = {
            found.instance: [each for its, each in members if its.instance == found.instance]
            for found, _ in members
            if found.state == WAITS
        }
        self._done &= waiting.keys()
        idle = {
            instance: tuple(each.total for each in its)
            for instance, its in waiting.items()
            if all(map(_is_idle, its)) and instance not in self._done
        }
        self._quiet = {
            instance: quiet
            if (quiet := self._quiet.get(instance)) is not None and quiet.totals == totals
            else _Quiet(totals, now)
            for instance, totals in idle.items()
        }
        due = [
            each for each, quiet in self._quiet.items() if now - quiet.since_s >= self._needs_s(waiting[each])
        ]
        if due and now >= self._again_s:
            await self._complete(due[0], waiting[due[0]][0].name)

    async def findings(self) -> list[Finding]:
        """What is wrong with it. Clients are served all the same, so these are notes."""
        group = self._group
        try:
            answer = await self._tools.aws.call(
                "autoscaling", "describe_lifecycle_hooks", AutoScalingGroupName=group
            )
        except AwsError as problem:
            remedy = problem.step or "see that `members_by` names the group, and that Auto Scaling answers"
            return [Finding(str(problem), remedy, certain=not problem.unanswered, note=True)]
        hooks = {each["LifecycleHookName"]: each for each in answer["LifecycleHooks"]}
        hook = hooks.get(self._name, {})
        least_s = round(discovery.EVERY_S + (SESSION_IDLE_S if self._has_affinity else QUIET_S))
        if hook.get("LifecycleTransition") != _TERMINATING:
            wrong = f"the group {group} has no hook {self._name} for instances that terminate"
        elif hook["HeartbeatTimeout"] < least_s:
            wrong = f"the hook {self._name} waits {hook['HeartbeatTimeout']} s, and a drain takes {least_s} s"
        else:
            return []
        remedy = (
            f"aws autoscaling put-lifecycle-hook --auto-scaling-group-name {group} --lifecycle-hook-name "
            f"{self._name} --lifecycle-transition {_TERMINATING} --heartbeat-timeout 1800 "
            "--default-result CONTINUE"
        )
        return [Finding(wrong, remedy, note=True)]

    def _needs_s(self, members: Sequence[SeenMember]) -> float:
        """For how long those of one instance have to have no request."""
        keeps_clients = self._has_affinity and any(each.state in {"draining", "closing"} for each in members)
        return SESSION_IDLE_S if keeps_clients else QUIET_S

    async def _complete(self, instance: str, member: str) -> None:
        try:
            await self._tools.aws.call(
                "autoscaling",
                "complete_lifecycle_action",
                authority=self._tools.authority,
                AutoScalingGroupName=self._group,
                LifecycleHookName=self._name,
                InstanceId=instance,
                LifecycleActionResult="CONTINUE",  # ABANDON would skip the group's other hooks
            )
        except AwsError as problem:
            self._tools.log(f"{member} is drained, but its group can't be notified: {problem}")
            if problem.code != _NOTHING_WAITS:
                self._again_s = time.monotonic() + discovery.EVERY_S
                return
        else:
            self._tools.log(f"{member} is drained: {instance} may end")
        self._done.add(instance)


def _is_idle(member: SeenMember) -> bool:
    return member.state != "up" and not member.under_way and not member.waiting
