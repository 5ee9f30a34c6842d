"""Tests which calls EC2 fencing makes and which responses it trusts, with a fake API and a virtual clock."""

import asyncio
from collections.abc import Iterator
from itertools import chain, repeat
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault
from agent.config.schema.fencing import Ec2Target
from agent.core.ids import NodeId
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from agent.fencing.ec2 import Ec2Fence
from tests.support.virtual_time import VirtualTime

ME, PEER = NodeId("db-01"), NodeId("db-02")
OWN_INSTANCE, INSTANCE = "i-0aaaaaaaaaaaaaaaa", "i-0123456789abcdef0"
THROTTLED = AwsError(AwsFault.THROTTLED, "Call", "RequestLimitExceeded", text="slow down")
REFUSED = AwsError(AwsFault.REFUSED, "Call", "UnsupportedOperation", text="not supported")

Response = dict[str, Any] | AwsError


class FakeEc2:
    """An EC2 API that gives each operation's responses in order, and then repeats the last one."""

    def __init__(self, **responses: list[Response]) -> None:
        self._responses = {name: chain(script, repeat(script[-1])) for name, script in responses.items()}
        self.calls = list[tuple[str, str]]()

    async def __call__(self, operation: str, **parameters: Any) -> dict[str, Any]:
        self.calls.append((operation, *parameters["InstanceIds"]))
        if isinstance(response := next(self._responses[operation]), AwsError):
            raise response
        return response


def stop_response(previous_state: str, instance: str = INSTANCE) -> Response:
    return {"StoppingInstances": [{"InstanceId": instance, "PreviousState": {"Name": previous_state}}]}


def description(state: str) -> Response:
    return {"Reservations": [{"Instances": [{"InstanceId": INSTANCE, "State": {"Name": state}}]}]}


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=VirtualTime().loop) as runner:
        yield runner


def fence(runner: asyncio.Runner, api: FakeEc2, node: NodeId = PEER, **settings: Any) -> str:
    targets = {ME: Ec2Target(instance=OWN_INSTANCE), PEER: Ec2Target(instance=INSTANCE, **settings)}
    return runner.run(Ec2Fence(ME, targets, api).fence(node))


def test_node_that_is_itself_a_target_stops_only_its_peer(runner: asyncio.Runner) -> None:
    api = FakeEc2(stop_instances=[stop_response("stopped")])
    assert fence(runner, api) == f"{INSTANCE} is stopped"
    with pytest.raises(FenceFailedError, match="this node's own instance"):
        fence(runner, api, ME)
    assert api.calls == [("stop_instances", INSTANCE)]


def test_stopped_descriptions_confirm_nothing_until_stop_request_is_accepted(runner: asyncio.Runner) -> None:
    """The descriptions may show an earlier stop, after which the instance was started again."""
    states = [description(state) for state in ("running", "stopping", "stopped")]
    with pytest.raises(FenceUnconfirmedError, match="the report may be stale"):
        fence(runner, FakeEc2(stop_instances=[THROTTLED], describe_instances=states))
    api = FakeEc2(stop_instances=[stop_response("running"), THROTTLED], describe_instances=states)
    assert fence(runner, api) == f"{INSTANCE} is stopped"


def test_stop_response_about_another_instance_does_not_confirm_fencing(runner: asyncio.Runner) -> None:
    api = FakeEc2(
        stop_instances=[stop_response("stopped", OWN_INSTANCE)], describe_instances=[description("running")]
    )
    with pytest.raises(FenceUnconfirmedError, match="the instance is running"):
        fence(runner, api)


@pytest.mark.parametrize(
    ("responses", "starts"),
    [([REFUSED], 1), ([THROTTLED, THROTTLED, REFUSED], 3), ([THROTTLED, {}], 2)],
    ids=["refused-at-once", "refused-later", "accepted-later"],
)
def test_start_of_fenced_instance_is_retried_only_after_transient_error(
    runner: asyncio.Runner, responses: list[Response], starts: int
) -> None:
    api = FakeEc2(stop_instances=[stop_response("stopped")], start_instances=responses)
    assert fence(runner, api, action="reboot").startswith(f"{INSTANCE} is stopped; ")
    runner.run(asyncio.sleep(600))
    assert api.calls.count(("start_instances", INSTANCE)) == starts


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        ({}, {}),
        ({"i-1": "stop"}, {"Fence": ["i-1"], "SeeInstances": ["*"]}),
        (
            {"i-1": "stop", "i-2": "reboot"},
            {"Fence": ["i-1", "i-2"], "StartFenced": ["i-2"], "SeeInstances": ["*"]},
        ),
    ],
)
def test_permissions_cover_only_configured_instances_and_actions(
    actions: dict[str, Any], expected: dict[str, list[str]]
) -> None:
    targets = [Ec2Target(instance=instance, action=action) for instance, action in actions.items()]
    assert {
        permission.why: [arn.rpartition("/")[2] for arn in permission.resources]
        for permission in Ec2Fence.permissions(targets)
    } == expected
