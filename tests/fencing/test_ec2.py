"""Tests of EC2 fencing, which must confirm that the instance is stopped or fail with a remedy, within its
timeout.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, AwsSession, stop_detection
from agent.aws.errors import error_from_response
from agent.config.schema.fencing import Ec2Target
from agent.core.ids import NodeId
from agent.fencing import ec2
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from agent.fencing.ec2 import Ec2Fence
from recovery_kits.contract import ALWAYS
from tests.aws_server import REGION, ApiBehavior, AwsServer, Rule, World, throttle

pytestmark = pytest.mark.slow

ME, OTHER = NodeId("db-01"), NodeId("db-02")
INSTANCE, OWN_INSTANCE = "i-0123456789abcdef0", "i-0aaaaaaaaaaaaaaaa"
SHORT_TIMEOUT_MS = 700  # Shorter than the minimum that the configuration allows.
THROTTLED_ERROR = AwsError(AwsFault.THROTTLED, "DescribeInstances", "RequestLimitExceeded", text="slow down")


def target(instance: str = INSTANCE, **changes: Any) -> Ec2Target:
    usual: dict[str, Any] = {"instance": instance, "limit_ms": SHORT_TIMEOUT_MS}
    return Ec2Target(**usual | changes)


@pytest.fixture
def session(aws_server: AwsServer) -> Iterator[AwsSession]:
    with closing(AwsSession(REGION, connect_timeout_ms=2_000, read_timeout_ms=2_000)) as session:
        yield session


class Cluster:
    """A harness in which db-01 fences db-02 through the fake AWS server."""

    def __init__(self, runner: asyncio.Runner, server: AwsServer, world: World, session: AwsSession) -> None:
        self.runner, self.server, self.world, self.session = runner, server, world, session
        self.instance = world.node(OTHER).instance_id
        self.runner.run(session.ec2("describe_instances"))  # Warm up moto and botocore, which load lazily.
        server.control.set_faults()
        server.clear_calls_and_faults()

    def make_fence(self, **changes: Any) -> Ec2Fence:
        usual: dict[str, Any] = {"instance": self.instance, "limit_ms": 30_000}
        return Ec2Fence(ME, {OTHER: Ec2Target(**usual | changes)}, self.session.ec2)

    def fence(self, **changes: Any) -> str:
        return self.runner.run(self.make_fence(**changes).fence(OTHER))

    def expect_failure(self, **changes: Any) -> FenceFailedError:
        with pytest.raises(FenceFailedError) as caught:
            self.fence(**changes)
        return caught.value

    def state(self, node: str = OTHER) -> str:
        instance = self.world.node(node).instance_id
        with closing(self.server.ec2()) as client:
            described = client.describe_instances(InstanceIds=[instance])
        return described["Reservations"][0]["Instances"][0]["State"]["Name"]

    def calls(self, operation: str) -> int:
        return sum(call.operation == f"ec2:{operation}" for call in self.server.control.journal())


@pytest.fixture
def cluster(runner: asyncio.Runner, aws_server: AwsServer, world: World, session: AwsSession) -> Cluster:
    return Cluster(runner, aws_server, world, session)


def test_fence_stops_running_instance_and_confirms_state(cluster: Cluster) -> None:
    assert cluster.fence() == f"{cluster.instance} is stopped"
    assert (cluster.state(OTHER), cluster.state(ME)) == ("stopped", "running")


def test_fence_succeeds_for_already_stopped_instance(cluster: Cluster) -> None:
    cluster.fence()
    assert cluster.fence() == f"{cluster.instance} is stopped"


def test_reboot_action_confirms_stop_then_starts_instance(cluster: Cluster) -> None:
    assert cluster.fence(action="reboot") == f"{cluster.instance} is stopped, and is starting again"
    assert cluster.state() == "running"
    assert cluster.calls("RebootInstances") == 0


def test_reboot_action_succeeds_even_if_start_fails(cluster: Cluster) -> None:
    cluster.server.control.set_faults(
        Rule(operation="ec2:StartInstances", fault="error", status=403, code="UnauthorizedOperation")
    )
    evidence = cluster.fence(action="reboot")
    assert evidence.startswith(f"{cluster.instance} is stopped; restarting the instance failed: ")
    assert "ec2:StartInstances" in evidence


@pytest.mark.parametrize(
    "rule",
    [
        throttle("ec2:StopInstances", left=1),
        Rule(operation="ec2:StopInstances", fault="error", status=500, code="InternalError", left=1),
        Rule(operation="ec2:StopInstances", fault="drop-before", left=1),
        Rule(operation="ec2:StopInstances", fault="drop-after", left=1),
        throttle("ec2:DescribeInstances", left=2),
        Rule(operation="ec2:DescribeInstances", fault="hang", left=1),
    ],
    ids=lambda rule: f"{rule.operation[4:]}-{rule.fault}-{rule.status}",
)
def test_fence_succeeds_after_transient_api_fault(cluster: Cluster, rule: Rule) -> None:
    cluster.server.control.set_faults(rule)
    assert cluster.fence() == f"{cluster.instance} is stopped"


def test_stale_stopped_description_does_not_confirm_fencing(cluster: Cluster) -> None:
    """EC2 can keep describing an instance as stopped for minutes after the fenced node has been started
    again.
    """
    cluster.fence()
    cluster.server.control.set_behavior(ApiBehavior(old_for_s=3_600))
    start = cluster.session.ec2("start_instances", authority=ALWAYS, InstanceIds=[cluster.instance])
    cluster.runner.run(start)
    cluster.server.control.set_faults(throttle("ec2:StopInstances"))
    with pytest.raises(FenceUnconfirmedError):
        cluster.fence(limit_ms=900)
    assert cluster.state() == "running"
    cluster.server.control.set_faults()
    assert cluster.fence() == f"{cluster.instance} is stopped"
    assert cluster.state() == "stopped"


@pytest.mark.parametrize(
    "rule",
    [
        throttle(),
        Rule(fault="error", status=500, code="InternalError"),
        Rule(fault="drop-before"),
        Rule(fault="hang"),
        throttle("ec2:DescribeInstances"),  # The instance stops, but the stop cannot be confirmed.
    ],
    ids=lambda rule: f"{rule.operation}-{rule.fault}-{rule.status}",
)
def test_persistent_api_fault_leaves_fencing_unconfirmed(cluster: Cluster, rule: Rule) -> None:
    cluster.server.control.set_faults(rule)
    with pytest.raises(
        FenceUnconfirmedError, match=f"could not confirm within 0.9 s that {cluster.instance} stopped"
    ):
        cluster.fence(limit_ms=900)


@pytest.mark.parametrize(
    ("operation", "code", "says"),
    [
        ("StopInstances", "UnauthorizedOperation", "grant ec2:StopInstances to the node's role"),
        ("DescribeInstances", "UnauthorizedOperation", "grant ec2:DescribeInstances to the node's role"),
        ("StopInstances", "ExpiredToken", "instance profile"),
        ("StopInstances", "UnsupportedOperation", "EBS root volume"),
    ],
)
def test_rejected_call_fails_with_remedy(cluster: Cluster, operation: str, code: str, says: str) -> None:
    cluster.server.control.set_faults(
        Rule(operation=f"ec2:{operation}", fault="error", status=403, code=code)
    )
    failure = cluster.expect_failure()
    assert code in failure.text
    assert says in failure.remedy


def test_denied_stop_fails_even_if_instance_is_described_as_stopped(cluster: Cluster) -> None:
    """The description could be stale and date from before the instance was last started."""
    cluster.fence()
    cluster.server.control.set_faults(
        Rule(operation="ec2:StopInstances", fault="error", status=403, code="UnauthorizedOperation")
    )
    assert "UnauthorizedOperation" in cluster.expect_failure().text


def test_unknown_instance_id_fails_with_remedy(cluster: Cluster) -> None:
    failure = cluster.expect_failure(instance=INSTANCE)
    assert "InvalidInstanceID.NotFound" in failure.text
    assert "correct the instance ID" in failure.remedy


def test_stop_protection_is_reported_with_command_to_disable_it(cluster: Cluster) -> None:
    with closing(cluster.server.ec2()) as client:
        client.modify_instance_attribute(InstanceId=cluster.instance, DisableApiStop={"Value": True})
    failure = cluster.expect_failure()
    assert failure.remedy.endswith(f"--no-disable-api-stop --instance-id {cluster.instance}")
    assert cluster.state() == "running"
    (finding,) = cluster.runner.run(cluster.make_fence().findings())
    assert "stop protection enabled" in finding.problem
    assert finding.remedy == failure.remedy


def test_findings_report_problems_without_stopping_instance(cluster: Cluster) -> None:
    assert cluster.runner.run(cluster.make_fence(action="reboot").findings()) == []
    (finding,) = cluster.runner.run(cluster.make_fence(instance=INSTANCE).findings())
    assert "NotFound" in finding.problem
    cluster.server.control.set_faults(
        Rule(operation="ec2:StopInstances", fault="error", status=403, code="UnauthorizedOperation")
    )
    (finding,) = cluster.runner.run(cluster.make_fence().findings())
    assert "ec2:StopInstances" in finding.remedy
    assert cluster.state() == "running"


@pytest.mark.parametrize(
    "targets", [{}, {ME: target(OWN_INSTANCE)}, {ME: target(OWN_INSTANCE), OTHER: target(OWN_INSTANCE)}]
)
def test_fence_rejects_local_and_unknown_nodes(
    runner: asyncio.Runner, targets: dict[NodeId, Ec2Target]
) -> None:
    script = ScriptedEc2([])
    for node in (ME, OTHER):
        with pytest.raises(FenceFailedError):
            runner.run(Ec2Fence(ME, targets, script).fence(node))
    assert script.calls == []


# Cases that moto cannot simulate: an instance that stops slowly, and inconclusive responses.


class ScriptedEc2:
    """A fake EC2 API whose DescribeInstances responses follow `states` and then repeat the last entry.

    StopInstances reports the most recently described state as the previous state. `stop` maps the number of a
    StopInstances call, starting at 1, to the error that the call raises.
    """

    def __init__(
        self, states: list[str | AwsError | None], stop: Mapping[int, AwsError] | None = None
    ) -> None:
        self._states, self._stop = states, stop or {}
        self._current_state = "running"
        self.calls: list[dict[str, Any]] = []

    async def __call__(
        self, operation: str, *, authority: object = None, **parameters: Any
    ) -> dict[str, Any]:
        if operation == "stop_instances":
            self.calls.append(parameters)
            if error := self._stop.get(len(self.calls)):
                raise error
            return {
                "StoppingInstances": [
                    {"InstanceId": INSTANCE, "PreviousState": {"Name": self._current_state}}
                ]
            }
        assert operation == "describe_instances", operation
        state = self._states.pop(0) if len(self._states) > 1 else self._states[0]
        if isinstance(state, AwsError):
            raise state
        self._current_state = state or self._current_state
        instance = {"InstanceId": INSTANCE, "State": {"Name": state}}
        return {"Reservations": [{"Instances": [instance]}] if state else []}


def fence(runner: asyncio.Runner, script: ScriptedEc2, **changes: Any) -> str:
    there = target(**{"limit_ms": 20_000} | changes)
    return runner.run(Ec2Fence(ME, {OTHER: there}, script).fence(OTHER))


def test_fence_waits_for_slowly_stopping_instance(runner: asyncio.Runner) -> None:
    script = ScriptedEc2(["stopping", THROTTLED_ERROR, None, "stopping", "stopped"])
    assert fence(runner, script) == f"{INSTANCE} is stopped"
    once = {"InstanceIds": [INSTANCE], "Force": True, "SkipOsShutdown": True}
    assert script.calls == [once, once]  # One call stops the instance, and one confirms the stop.


@pytest.mark.parametrize("state", ["stopping", "shutting-down", "running", "pending", None])
def test_other_states_and_empty_response_leave_fencing_unconfirmed(
    runner: asyncio.Runner, state: str | None
) -> None:
    with pytest.raises(
        FenceUnconfirmedError, match=f"the instance is {state}" if state else "does not list the instance"
    ):
        fence(runner, ScriptedEc2([state]), limit_ms=SHORT_TIMEOUT_MS)


def test_state_of_another_instance_does_not_confirm_fencing(runner: asyncio.Runner) -> None:
    async def ec2(operation: str, **parameters: Any) -> dict[str, Any]:
        return {"Reservations": [{"Instances": [{"InstanceId": OWN_INSTANCE, "State": {"Name": "stopped"}}]}]}

    with pytest.raises(FenceUnconfirmedError):
        runner.run(Ec2Fence(ME, {OTHER: target()}, ec2).fence(OTHER))


def test_stop_is_resent_while_instance_is_running(runner: asyncio.Runner) -> None:
    script = ScriptedEc2(["running", "running", "stopping", "stopped"])
    fence(runner, script)
    assert len(script.calls) == 4


def test_stop_is_retried_while_instance_is_pending(runner: asyncio.Runner) -> None:
    not_yet = error_from_response(
        "ec2", "StopInstances", "IncorrectInstanceState", text="it is pending", status=400
    )
    script = ScriptedEc2(["pending", "pending", "stopping", "stopped"], stop={1: not_yet, 2: not_yet})
    assert fence(runner, script) == f"{INSTANCE} is stopped"
    assert [call.get("SkipOsShutdown") for call in script.calls] == [True] * 4


@pytest.mark.parametrize("code", ["IncorrectInstanceState", "UnsupportedOperation"])
@pytest.mark.parametrize(
    ("states", "fenced"),
    [
        (["running", "stopping", "stopped"], True),
        (["stopping", "stopped", None, THROTTLED_ERROR, "stopped"], True),
        (["stopped"], False),  # All descriptions could date from before the last start.
        (["stopping", *["stopped", "stopping"] * 100], False),
        (["stopping", "stopped", "pending", "stopped"], False),  # The instance was started again.
    ],
)
def test_stable_stopped_state_confirms_fencing_if_second_stop_is_rejected(
    runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch, code: str, states: list[Any], fenced: bool
) -> None:
    monkeypatch.setattr(ec2, "POLL_S", 0.01)
    monkeypatch.setattr(stop_detection, "MIN_STOPPED_S", 0.2)
    refused = error_from_response("ec2", "StopInstances", code, text="it is stopped", status=400)
    script = ScriptedEc2([*states], stop=dict.fromkeys(range(2, 1_000), refused))
    if fenced:
        begun_s = runner.get_loop().time()
        assert fence(runner, script) == f"{INSTANCE} is stopped"
        assert runner.get_loop().time() - begun_s >= 0.2
    else:
        with pytest.raises(FenceUnconfirmedError, match="could not confirm within"):
            fence(runner, script, limit_ms=SHORT_TIMEOUT_MS)


def test_terminated_instance_counts_as_fenced_and_is_not_started(runner: asyncio.Runner) -> None:
    """AWS rejects a request to stop a terminated instance. The test uses a script because moto accepts the
    request.
    """
    refused = error_from_response(
        "ec2", "StopInstances", "IncorrectInstanceState", text="it is terminated", status=400
    )
    script = ScriptedEc2(["terminated"], stop={1: refused})
    assert fence(runner, script, action="reboot") == f"{INSTANCE} is terminated"


def test_unsupported_skip_os_shutdown_falls_back_to_forced_stop(runner: asyncio.Runner) -> None:
    refused = error_from_response(
        "ec2", "StopInstances", "UnsupportedOperation", text="no such thing here", status=400
    )
    script = ScriptedEc2(["stopping", "stopped"], stop={1: refused})
    fence(runner, script)
    assert script.calls[1:] == [{"InstanceIds": [INSTANCE], "Force": True}] * 2


def test_fence_times_out_when_api_hangs(runner: asyncio.Runner) -> None:
    async def ec2(operation: str, **parameters: Any) -> dict[str, Any]:
        await asyncio.Event().wait()
        return {}

    with pytest.raises(FenceUnconfirmedError, match="EC2 has not responded"):
        runner.run(Ec2Fence(ME, {OTHER: target()}, ec2).fence(OTHER))


def test_stop_is_confirmed_although_ec2_responds_after_read_timeout(cluster: Cluster) -> None:
    cluster.server.control.set_faults(Rule(operation="ec2:*", delay_after_s=0.5))
    with closing(AwsSession(REGION, read_timeout_ms=200, lease_ms=10_000)) as session:
        cluster.session = session
        assert cluster.fence(limit_ms=120_000) == f"{cluster.instance} is stopped"


@pytest.mark.parametrize(("failures", "starts"), [(2, 3), (100, 4)])
def test_start_after_fencing_is_retried_in_background_up_to_limit(
    runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch, failures: int, starts: int
) -> None:
    calls = list[str]()

    async def api(operation: str, **_: Any) -> dict[str, Any]:
        calls.append(operation)
        if operation == "start_instances" and calls.count(operation) <= failures:
            raise THROTTLED_ERROR
        return {"StoppingInstances": [{"InstanceId": INSTANCE, "PreviousState": {"Name": "stopped"}}]}

    async def fence_twice() -> None:
        method = Ec2Fence(ME, {OTHER: target(action="reboot")}, api)
        for _ in range(2):  # The second fencing cancels the retries of the first.
            calls.clear()
            assert "restarting the instance failed" in await method.fence(OTHER)
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    monkeypatch.setattr(ec2, "START_RETRY_S", 0.01)
    monkeypatch.setattr(ec2, "START_RETRIES", 3)
    runner.run(fence_twice())
    assert calls.count("start_instances") == starts
