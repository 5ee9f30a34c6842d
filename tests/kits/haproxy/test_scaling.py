"""Tests of an Auto Scaling group that scales out and in behind a real HAProxy, with instances on loopback."""

import asyncio
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import pytest
from moto.autoscaling.models import autoscaling_backends
from moto.core import DEFAULT_ACCOUNT_ID

from agent.aws.policy import ArnScope, build_policy
from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule as RoutingRule
from agent.config.schema.rules import RuleTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters, discovery
from recovery_kits.haproxy import kit as haproxy_kit
from recovery_kits.haproxy import scale_in as leaving
from tests.aws_server import REAL, REGION, AwsServer, iam
from tests.aws_server.faults import Rule
from tests.aws_server.lifecycle import TERMINATING
from tests.aws_server.world import IMAGE
from tests.kits.aws_harness import Agent, ExpiringAuthority
from tests.kits.haproxy.clients import BackgroundClient, free_address, http_get, pool_stats, run_until
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.support.ports import free_port

HOOK = "lb-web"
COMPLETE, FIND = "autoscaling:CompleteLifecycleAction", "ec2:DescribeInstances"
STATES = "autoscaling:DescribeAutoScalingGroups"


class Group:
    """The Auto Scaling group `shop` with the lifecycle hook `HOOK`, and a load balancer in front of it."""

    def __init__(self, server: AwsServer, tools: Tools, stack: ExitStack) -> None:
        self.server, self._stack, self.port, self.at = server, stack, free_port(), free_address()
        self.events = list[str]()
        self.tools = replace(tools, tell_pool=lambda event, _text: self.events.append(event))
        self._ec2, self.scaling = server.ec2(), stack.enter_context(closing(server._client("autoscaling")))
        stack.callback(self._ec2.close)
        vpc = self._vpc = self._ec2.create_vpc(CidrBlock="127.0.9.0/24")["Vpc"]["VpcId"]
        self._subnet = self._ec2.create_subnet(VpcId=vpc, CidrBlock="127.0.9.0/24")["Subnet"]["SubnetId"]
        self.scaling.create_launch_configuration(
            LaunchConfigurationName="shop", ImageId=IMAGE, InstanceType="t3.medium"
        )
        self.scaling.create_auto_scaling_group(
            AutoScalingGroupName="shop",
            LaunchConfigurationName="shop",
            MinSize=0,
            MaxSize=9,
            VPCZoneIdentifier=self._subnet,
        )
        self.hook(HOOK)
        self.instances = dict[str, str]()  # Backend name -> instance id.

    def hook(self, name: str, timeout_s: int = 1_800, transition: str = TERMINATING) -> None:
        """Create or update a lifecycle hook."""
        self.scaling.put_lifecycle_hook(
            AutoScalingGroupName="shop",
            LifecycleHookName=name,
            LifecycleTransition=transition,
            HeartbeatTimeout=timeout_s,
        )

    def add(self, name: str, state: str = "InService") -> FakeBackend:
        """Add an instance with a running backend to the group."""
        at = HostPort(f"127.0.9.{10 + len(self.instances)}", self.port)
        member = self._stack.enter_context(running(FakeBackend(name, at=at)))
        made = self._ec2.run_instances(
            ImageId=IMAGE, MinCount=1, MaxCount=1, SubnetId=self._subnet, PrivateIpAddress=at.host
        )
        self.instances[name] = made["Instances"][0]["InstanceId"]
        self.scaling.attach_instances(AutoScalingGroupName="shop", InstanceIds=[self.instances[name]])
        self.set_state(name, state)
        return member

    def set_state(self, name: str, state: str) -> None:
        """Set the instance's lifecycle state."""
        for each in _group().instance_states:
            if each.instance.id == self.instances[name]:
                each.lifecycle_state = state

    def scale_in(self, name: str) -> None:
        """Request the termination of the named instance and decrement the desired capacity."""
        self.scaling.terminate_instance_in_auto_scaling_group(
            InstanceId=self.instances[name], ShouldDecrementDesiredCapacity=True
        )

    def has(self, name: str) -> bool:
        """Return whether the instance is still in the group."""
        return self.instances[name] in [each.instance.id for each in _group().instance_states]

    def kit(self, hook: str | None = HOOK, **settings: Any) -> HaproxyKit:
        """Create a new kit, as after an agent restart. Its HAProxy is stopped after the test."""
        table = PoolTable(
            members_by="group:shop",
            vpcs=(self._vpc,),
            port=self.port,
            balance="round-robin",
            check_path="/health",
            **settings,
        )
        parameters = HaproxyParameters(listen=(self.at,), pool=Pool("shop", table), lifecycle_hook=hook)
        made = HaproxyKit(parameters, self.tools)
        self._stack.callback(lambda: asyncio.run(made.force_remove()))
        return made

    def in_states(self, *states: str) -> Callable[[], bool]:
        """Return a predicate that is true when HAProxy's backends have these states."""
        return lambda: tuple(each.state for each in pool_stats(self.tools).members) == states

    def calls(self, operation: str) -> int:
        """Return how many times the AWS operation has been called."""
        return sum(each.operation == operation for each in self.server.control.journal())

    def polled(self, times: int = 7) -> Callable[[], bool]:
        """Return a predicate that is true after `times` more polls. The default outlasts the quiet period."""
        before = self.calls(FIND)
        return lambda: self.calls(FIND) >= before + times


def _group() -> Any:
    return autoscaling_backends[DEFAULT_ACCOUNT_ID][REGION].autoscaling_groups["shop"]


@pytest.fixture
def group(
    aws_server: AwsServer, at_once: None, agent: Agent, tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Group]:
    """Yield an empty group. The kit queries AWS at every poll, and a backend's quiet period lasts four
    polls.
    """
    monkeypatch.setattr(discovery, "REFRESH_INTERVAL_S", 0.0)
    monkeypatch.setattr(haproxy_kit, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(leaving, "IDLE_S", 0.2)
    with ExitStack() as stack:
        yield Group(aws_server, replace(tools, aws=agent.aws), stack)


def test_scale_in_causes_no_client_errors(group: Group, agent: Agent) -> None:
    goes, _ = group.add("app-01"), group.add("app-02")
    kit, session = group.kit(affinity="active"), dict[str, str]()

    async def serve(clients: ThreadPoolExecutor) -> None:
        await kit.restore()
        assert http_get(group.at, cookies=session) == "app-01"
        with BackgroundClient(lambda: http_get(group.at)) as visitor:
            await run_until(kit.attend(), lambda: {*visitor.answers} == {"app-01", "app-02"})
            group.scale_in("app-01")
            await run_until(kit.attend(), group.in_states("draining", "up"))
            await run_until(kit.attend(), group.polled())
            assert group.has("app-01"), "its clients may come again"

            goes.may_respond.clear()
            slow = clients.submit(http_get, group.at, "/slow", session)
            await run_until(kit.attend(), lambda: "/slow" in goes.requested_paths)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("agent.plan.pools.drain.SESSION_IDLE_S", 0.2)
                await run_until(kit.attend(), group.polled())
                assert group.has("app-01"), "a request is under way"
                goes.may_respond.set()
                assert (slow.result(), goes.requested_paths[-1]) == ("app-01", "/slow")
                await run_until(kit.attend(), lambda: not group.has("app-01"))
            goes.shutdown()
            goes.server_close()
            await run_until(kit.attend(), group.in_states("up"))
            assert http_get(group.at, cookies=session) == "app-02"
        assert (visitor.errors, group.events) == ([], [])

    with ThreadPoolExecutor(1) as clients:
        agent.run(serve(clients))


def test_last_backend_serves_until_replacement_is_healthy(group: Group, agent: Agent) -> None:
    group.add("app-01")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        with BackgroundClient(lambda: http_get(group.at)) as visitor:
            group.scale_in("app-01")
            group.add("app-02", "Pending:Wait")
            await run_until(kit.attend(), group.polled())
            assert group.in_states("up")()
            assert group.has("app-01")
            group.set_state("app-02", "InService")
            await run_until(kit.attend(), lambda: not group.has("app-01"))
            await run_until(kit.attend(), lambda: visitor.answers[-1:] == ["app-02"])
        assert visitor.errors == []

    agent.run(serve())


def test_instance_in_two_pools_terminates_after_both_drain(group: Group, agent: Agent) -> None:
    goes, _ = group.add("app-01"), group.add("app-02")
    given = group.kit().parameters
    rule = RoutingRule("images", RuleTable(paths=("/images/*",), answer="pool images"))
    pool = replace(given.pool, rules=(rule,), others=(replace(given.pool, name="images"),))
    kit = HaproxyKit(replace(given, pool=pool), group.tools)

    async def serve(clients: ThreadPoolExecutor) -> None:
        await kit.restore()
        goes.may_respond.clear()
        slow = [clients.submit(http_get, group.at, "/images/a") for _ in range(2)]
        await run_until(kit.attend(), lambda: goes.requested_paths)
        group.scale_in("app-01")
        await run_until(kit.attend(), group.in_states("draining", "up"))
        await run_until(kit.attend(), group.polled(14))  # Each poll queries both pools.
        assert group.has("app-01"), "a request of the other pool is under way"
        goes.may_respond.set()
        await run_until(kit.attend(), lambda: not group.has("app-01"))
        assert {each.result() for each in slow} == {"app-01", "app-02"}

    with ThreadPoolExecutor(2) as clients:
        agent.run(serve(clients))


def test_instance_in_standby_state_is_drained_and_returns(group: Group, agent: Agent) -> None:
    group.add("app-01")
    group.add("app-02")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        group.set_state("app-01", "Standby")
        await run_until(kit.attend(), group.in_states("draining", "up"))
        await run_until(kit.attend(), group.polled())
        group.set_state("app-01", "InService")
        await run_until(kit.attend(), group.in_states("up", "up"))

    agent.run(serve())
    assert not group.calls(COMPLETE)


def test_only_owning_balancer_completes_its_lifecycle_hook(group: Group, agent: Agent) -> None:
    group.add("app-01")
    group.add("app-02")
    group.hook("save-logs")
    group.scale_in("app-01")

    async def completes(calls: int) -> None:
        attends = asyncio.create_task(group.kit().attend())
        await run_until(asyncio.sleep(20), lambda: group.calls(COMPLETE) >= calls)
        await run_until(asyncio.wait_for(attends, None), group.polled())
        assert group.calls(COMPLETE) == calls

    async def serve() -> None:
        await run_until(group.kit().stand_by(), group.polled(2))
        await run_until(group.kit().stand_by(), group.in_states("draining", "up"))
        await run_until(group.kit().stand_by(), group.polled())
        await group.kit().restore()
        await run_until(group.kit(hook=None).attend(), group.polled())
        deposed = HaproxyKit(group.kit().parameters, replace(group.tools, authority=ExpiringAuthority(0)))
        await run_until(deposed.attend(), group.polled())
        assert not group.calls(COMPLETE)

        group.server.control.set_faults(Rule(operation=COMPLETE, fault="error", status=503, left=1))
        await completes(2)  # The call is retried after the failure.
        await completes(3)  # A restarted agent repeats it once.

    agent.run(serve())
    assert [each.waits_for for each in _group().instance_states[:1]] == [{"save-logs"}]


@pytest.mark.parametrize("silent", [FIND, STATES])
def test_backends_are_unchanged_during_aws_outage(silent: str, group: Group, agent: Agent) -> None:
    for name in ("app-01", "app-02", "app-03"):
        group.add(name)
    group.scale_in("app-01")

    async def serve() -> None:
        await group.kit(hook=None).restore()
        await run_until(group.kit(hook=None).attend(), group.in_states("draining", "up", "up"))
        group.server.control.set_faults(Rule(operation=silent, fault="error", status=503))
        group.scale_in("app-02")
        with BackgroundClient(lambda: http_get(group.at)) as visitor:
            for _ in range(3):  # Three successive agents simulate a ten-minute outage.
                await run_until(group.kit(hook=None).attend(), group.polled())
            assert group.in_states("draining", "up", "up")()
            group.server.control.set_faults()
            await run_until(group.kit(hook=None).attend(), group.in_states("draining", "draining", "up"))
        assert (visitor.errors, group.events) == ([], [])

    agent.run(serve())


def test_new_instance_is_used_during_auto_scaling_api_outage(group: Group, agent: Agent) -> None:
    group.add("app-01")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        group.add("app-02", "Pending:Wait")
        group.server.control.set_faults(Rule(operation=STATES, fault="error", status=503))
        await run_until(kit.attend(), lambda: http_get(group.at) == "app-02")
        group.server.control.set_faults()
        await run_until(kit.attend(), group.in_states("up", "draining"))

    agent.run(serve())


def test_iam_policy_is_sufficient_and_scoped_to_group(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    group.add("app-01")
    group.add("app-02")
    group.scale_in("app-01")
    home = ArnScope(region=REGION, account=DEFAULT_ACCOUNT_ID)
    policy = build_policy(HaproxyKit.permissions(group.kit().parameters), home)
    assert [each["Resource"][0].rpartition(":")[2] for each in policy["Statement"]] == [
        "autoScalingGroupName/shop",
        "*",
    ]
    assert "Lifecycle" not in str(HaproxyKit.permissions(group.kit(hook=None).parameters))
    with closing(group.server._client("iam")) as users:
        users.create_user(UserName="node")
        users.put_user_policy(UserName="node", PolicyName="kagemusha", PolicyDocument=json.dumps(policy))
        key = users.create_access_key(UserName="node")["AccessKey"]
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["AccessKeyId"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["SecretAccessKey"])
    group.server.control.set_behavior(REAL)
    group.server.control.enforce_iam(enforced=True)
    with closing(Agent()) as agent:
        group.tools = replace(group.tools, aws=agent.aws)
        kit = group.kit()
        agent.run(kit.restore())
        assert agent.run(kit.validate()) == []
        agent.run(run_until(kit.attend(), lambda: not group.has("app-01")))
    assert iam.denied == []


def test_validate_notes_unusable_lifecycle_hook_with_fix(group: Group, agent: Agent) -> None:
    group.hook("short", timeout_s=300)
    group.hook("launch", transition="autoscaling:EC2_INSTANCE_LAUNCHING")
    assert agent.run(group.kit("short").validate()) == []
    for hook, words in {
        "short": "times out after 300 s",
        "launch": "has no termination lifecycle hook",
        "other": "has no termination lifecycle hook",
    }.items():
        (found,) = agent.run(group.kit(hook, affinity="active").validate())
        assert (words in found.problem, found.note) == (True, True)
        assert f"--lifecycle-hook-name {hook} " in found.remedy


def test_lifecycle_hook_requires_auto_scaling_group() -> None:
    pool = Pool("shop", PoolTable(members_by="tag:pool=shop", port=80))
    with pytest.raises(BadParameter, match="group:NAME"):
        HaproxyParameters(listen=(free_address(),), pool=pool, lifecycle_hook=HOOK)
