"""Fencing through the EC2 API: force-stop the node's instance and confirm its state.

Invariants:
- The evidence is either a StopInstances response that gives this instance's previous state as `stopped`, or a
  DescribeInstances response with the state `terminated`.
- DescribeInstances is eventually consistent, so a `stopped` state may predate the instance's last start. That
  state only triggers another StopInstances call.
- If EC2 accepted one stop request but does not answer the next, a series of DescribeInstances responses
  counts as evidence, as defined in `agent.aws.stop_detection`. If EC2 accepted no stop request, such a series
  never counts.
- A request whose response was lost may have been applied. The response to the next request shows whether it
  was.
- The `reboot` action is a confirmed stop followed by a start. RebootInstances cannot be confirmed: it is
  queued, it waits minutes for a hung guest, and the instance's state is `running` throughout.
"""

import asyncio
import logging
import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.aws import AwsError, AwsFault
from agent.aws.stop_detection import StopDetector
from agent.aws.timeouts import time_budget
from agent.config.schema.fencing import Ec2Target
from agent.core.ids import NodeId
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from recovery_kits.contract import ALWAYS, Aws, Ec2, Finding, Permission

POLL_S, POLL_MAX_S = 0.25, 2.0  # DescribeInstances shares a rate limit with the whole account.
CALLS_PER_STOP = 2  # A stop is confirmed by a second call, so no call may use up the time limit.
START_TIMEOUT_S = 10.0  # The takeover waits this long for the request that starts a fenced instance again.
START_RETRY_S, START_RETRIES = 30.0, 120
TRANSIENT_STATE_ERRORS = frozenset(
    {"IncorrectInstanceState", "IncorrectState"}
)  # The instance is pending or shutting down.
REMEDIES = {
    "OperationNotPermitted": "aws ec2 modify-instance-attribute --no-disable-api-stop "
    "--instance-id {instance}",
    "UnsupportedOperation": "EC2 cannot stop a one-time Spot instance or an instance without an EBS root "
    "volume. Fence this node with another method",
}
NOT_FOUND_REMEDY = (
    "correct the instance ID or the region. If the instance was terminated long ago, confirm that the node "
    "is off with `kage start NAME --owner-is-off NODE`"
)

_log = logging.getLogger(__name__)


@dataclass
class _Progress:
    """The state of one attempt to stop an EC2 instance and confirm that it has stopped."""

    accepted: bool = False  # EC2 accepted the latest stop request, so no new request is needed yet.
    ever_accepted: bool = False  # EC2 has accepted at least one stop request.
    switched_off: StopDetector = field(default_factory=StopDetector)
    skip_os_shutdown: bool = True
    refusal: AwsError | None = None
    last_status: str = "EC2 has not responded"  # The latest observation, for the timeout message.


class Ec2Fence:
    """A fencing method that force-stops the EC2 instances of other nodes."""

    def __init__(self, me: NodeId, targets: Mapping[NodeId, Ec2Target], ec2: Ec2) -> None:
        self._me, self._targets, self._ec2 = me, targets, ec2
        self._start_retries = dict[str, asyncio.Task[None]]()  # By instance ID.

    @staticmethod
    def permissions(targets: Collection[Ec2Target]) -> tuple[Permission, ...]:
        """Return the IAM permissions to stop and describe `targets`, and to start those with the `reboot`
        action.
        """

        def arns(action: str) -> tuple[str, ...]:
            instance = "arn:{partition}:ec2:{region}:{account}:instance/"
            return tuple(
                instance + target.instance for target in targets if action in ("stop", target.action)
            )

        stop = ("ec2:DescribeInstanceAttribute", "ec2:StopInstances")
        needed = (
            Permission(why="Fence", actions=stop, resources=arns("stop")),
            Permission(why="StartFenced", actions=("ec2:StartInstances",), resources=arns("reboot")),
            Permission(why="SeeInstances", actions=("ec2:DescribeInstances",)),
        )
        return tuple(permission for permission in needed if targets and permission.resources)

    async def fence(self, node: NodeId) -> str:
        """Force-stop the node's instance, and return the evidence that it is off (see `FencingMethod.fence`).

        For the `reboot` action, start the instance again afterwards.
        """
        target, progress = self._target(node), _Progress()
        if (retries := self._start_retries.pop(target.instance, None)) is not None:
            retries.cancel()
        try:
            async with asyncio.timeout(target.limit_ms / 1_000):
                with time_budget(target.limit_ms / 1_000, CALLS_PER_STOP):
                    state = await self._stop(target.instance, progress)
        except TimeoutError as error:
            timeout_s = target.limit_ms / 1_000
            text = (
                f"could not confirm within {timeout_s:g} s that {target.instance} "
                f"stopped: {progress.last_status}"
            )
            raise FenceUnconfirmedError(text) from error
        evidence = f"{target.instance} is {state}"
        if target.action == "reboot" and state == "stopped":
            evidence += await self._start(target.instance)
        return evidence

    def _target(self, node: NodeId) -> Ec2Target:
        if node not in self._targets:
            raise FenceFailedError(
                f"no EC2 instance is configured for {node}", "add the node's instance ID to the fencing level"
            )
        target, own = self._targets[node], self._targets.get(self._me)
        if node == self._me or (own is not None and target.instance == own.instance):
            raise FenceFailedError(
                f"refusing to stop {target.instance} because it is this node's own instance",
                "correct the instance IDs in the fencing level",
            )
        return target

    async def _stop(self, instance: str, progress: _Progress) -> str:
        """Request a stop and poll until the instance is confirmed to be off. Return "stopped" or
        "terminated".
        """
        clock, pause_s, previous_state = asyncio.get_running_loop().time, POLL_S, None
        while True:
            if not progress.accepted and await self._request_stop(instance, progress) == "stopped":
                return "stopped"
            state = await self._describe_state(instance, progress)
            if state and progress.switched_off.observe(state, clock()) and progress.ever_accepted:
                return state
            if state == "terminated":
                return state
            if progress.refusal is not None:
                raise _failure(instance, progress.refusal)
            # The stop has not begun, the instance was started again, or the stop is complete. The response to
            # another stop request shows which.
            if state in {"running", "stopped"}:
                progress.accepted = False
            pause_s, previous_state = (
                min(pause_s * 1.5, POLL_MAX_S) if state == previous_state else POLL_S,
                state,
            )
            await asyncio.sleep(pause_s * random.uniform(0.8, 1.0))  # noqa: S311 (jitter)

    async def _request_stop(self, instance: str, progress: _Progress) -> str | None:
        """Call StopInstances, and return the instance's previous state, or None if it is unknown.

        A rejection is stored in `progress` instead of being raised, because the instance may already be
        terminated. A rejection that follows an accepted stop request is ignored.
        """
        skip: dict[str, Any] = {"SkipOsShutdown": True} if progress.skip_os_shutdown else {}
        try:
            response = await self._ec2(
                "stop_instances", authority=ALWAYS, InstanceIds=[instance], Force=True, **skip
            )
        except AwsError as error:
            progress.last_status = str(error)
            if _is_transient(error):
                return None
            if error.kind is AwsFault.REFUSED and progress.skip_os_shutdown:
                # SkipOsShutdown is not supported everywhere, so retry with Force alone.
                progress.skip_os_shutdown = False
                return await self._request_stop(instance, progress)
            progress.refusal = None if progress.ever_accepted else error
            return None
        progress.accepted = progress.ever_accepted = True
        progress.switched_off.reset()  # This response is newer than all earlier DescribeInstances results.
        changes = (
            change for change in response.get("StoppingInstances", ()) if change.get("InstanceId") == instance
        )
        return next((change.get("PreviousState", {}).get("Name") for change in changes), None)

    async def _describe_state(self, instance: str, progress: _Progress) -> str | None:
        """Return the instance's state from DescribeInstances, or None if it is currently unknown.

        Raise `FenceFailedError` if EC2 rejects the request permanently.
        """
        try:
            response = await self._ec2("describe_instances", InstanceIds=[instance])
        except AwsError as error:
            if not error.unanswered:
                raise _failure(instance, progress.refusal or error) from error
            progress.last_status = str(error)
            return None
        state = _state(response, instance)
        progress.last_status = (
            f"the instance is {state}" if state else "DescribeInstances does not list the instance"
        )
        if state == "stopped":
            progress.last_status = (
                "DescribeInstances reports the instance as stopped, but the report may "
                "be stale, from before the instance last started"
            )
        return state

    async def _start(self, instance: str) -> str:
        """Start a fenced instance again, and return the outcome as a suffix for the evidence text.

        A failure is only reported, because the node has been fenced either way. After a transient failure,
        the start is retried in the background, so that the cluster regains its standby.
        """
        if (error := await self._request_start(instance, START_TIMEOUT_S)) is None:
            return ", and is starting again"
        if not _is_transient(error):
            return f"; restarting the instance failed: {error}"
        self._start_retries[instance] = asyncio.create_task(
            self._retry_start(instance), name="start instance"
        )
        return f"; restarting the instance failed: {error}; retrying every {START_RETRY_S:g} s"

    async def _retry_start(self, instance: str) -> None:
        error = None
        for _ in range(START_RETRIES):
            await asyncio.sleep(START_RETRY_S)
            if (error := await self._request_start(instance, 2 * START_TIMEOUT_S)) is None:
                _log.info("The fenced instance %s is starting again", instance)
                return
            if not _is_transient(error):
                break
        _log.warning("Cannot start the fenced instance %s, so start it manually: %s", instance, error)

    async def _request_start(self, instance: str, timeout_s: float) -> AwsError | None:
        """Call StartInstances once, and return the error if the call fails."""
        try:
            async with asyncio.timeout(timeout_s):
                with time_budget(timeout_s, 1):
                    await self._ec2("start_instances", authority=ALWAYS, InstanceIds=[instance])
        except AwsError as error:
            return error
        except TimeoutError:
            return AwsError(AwsFault.NETWORK, "StartInstances", "Timeout", text="EC2 has not responded")
        return None

    async def findings(self) -> list[Finding]:
        """Check that every other node's instance exists and can be stopped, and return any problems.

        The check changes nothing.
        """
        found: list[Finding] = []
        for node, target in self._targets.items():
            if node != self._me:
                found += await self._check_target(node, target)
        return found

    async def _check_target(self, node: NodeId, target: Ec2Target) -> list[Finding]:
        instance = target.instance
        try:
            if _state(await self._ec2("describe_instances", InstanceIds=[instance]), instance) is None:
                problem = f"DescribeInstances does not list the instance {instance}"
                return [_finding(node, FenceFailedError(problem, NOT_FOUND_REMEDY))]
            attribute = await self._ec2(
                "describe_instance_attribute", InstanceId=instance, Attribute="disableApiStop"
            )
            if attribute.get("DisableApiStop", {}).get("Value"):
                remedy = REMEDIES["OperationNotPermitted"].format(instance=instance)
                return [
                    _finding(node, FenceFailedError(f"{instance} has EC2 stop protection enabled", remedy))
                ]
            await self._dry_run("stop_instances", instance, Force=True)
            if target.action == "reboot":
                await self._dry_run("start_instances", instance)
        except AwsError as error:
            return [_finding(node, _failure(instance, error), certain=not error.unanswered)]
        return []

    async def _dry_run(self, operation: str, instance: str, **arguments: Any) -> None:
        """Check with a dry run that `operation` is permitted on the instance. Raise `AwsError` if it is
        not.
        """
        try:
            await self._ec2(operation, authority=ALWAYS, InstanceIds=[instance], DryRun=True, **arguments)
        except AwsError as error:
            if error.code != "DryRunOperation":
                raise


async def own_instance_findings(me: NodeId, targets: Mapping[NodeId, Ec2Target], aws: Aws) -> list[Finding]:
    """Return a finding if `targets` names another instance for this node than the one that it runs on.

    A peer would take the state of that instance, such as a replaced host's, as proof that this node is off.
    """
    if me not in targets:
        return []
    try:
        actual = (await aws.identity()).instance_id
    except AwsError:
        return []  # Without the metadata service, there is nothing to compare.
    if actual == (configured := targets[me].instance):
        return []
    problem = f"{me} runs on {actual}, so stopping {configured} would not fence it"
    return [Finding(problem, f'set node.{me}.instance = "{actual}" in the fencing level')]


def _is_transient(error: AwsError) -> bool:
    return error.unanswered or error.code in TRANSIENT_STATE_ERRORS


def _finding(node: NodeId, failure: FenceFailedError, *, certain: bool = True) -> Finding:
    return Finding(f"{node}: {failure}", failure.remedy, certain=certain, access=not certain)


def _state(response: Mapping[str, Any], instance: str) -> str | None:
    """Return the state of `instance` in a DescribeInstances response, or None if the response has none."""
    for reservation in response.get("Reservations", ()):
        for description in reservation.get("Instances", ()):
            if description.get("InstanceId") == instance:
                state: str | None = description.get("State", {}).get("Name")
                return state
    return None


def _failure(instance: str, error: AwsError) -> FenceFailedError:
    """Convert a permanent AWS error to a `FenceFailedError` with a remedy for the operator."""
    remedy = error.step or REMEDIES.get(error.code, "").format(instance=instance)
    if error.kind is AwsFault.NOT_FOUND:
        remedy = NOT_FOUND_REMEDY
    return FenceFailedError(f"{instance}: {error.operation}: {error.code}: {error.text}", remedy)
