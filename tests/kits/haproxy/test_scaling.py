"""An Auto Scaling group grows and shrinks behind Debian's HAProxy; its instances are servers on loopback."""

from __future__ import annotations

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

from agent.aws.policy import Home, document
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
from tests.kits.acting import Agent, Brief
from tests.kits.haproxy.asking import Visitor, ask, free_place, seen, until
from tests.kits.haproxy.conftest import Member, running
from tests.support.ports import free_port

HOOK = "lb-web"
COMPLETE, FIND = "autoscaling:CompleteLifecycleAction", "ec2:DescribeInstances"
STATES = "autoscaling:DescribeAutoScalingGroups"


class Group:
    """The group `shop` with the hook `HOOK`, and a balancer in front of it."""

    def __init__(self, server: AwsServer, tools: Tools, stack: ExitStack) -> None:
        self.server, self._stack, self.port, self.at = server, stack, free_port(), free_place()
        self.told = list[str]()
        self.tools = replace(tools, tell_pool=lambda event, _text: self.told.append(event))
        self._ec2, self.scaling = server.ec2(), stack.enter_context(closing(server._client("autoscaling")))
        stack.callback(self._ec2.close)
        vpc = self._ec2.create_vpc(CidrBlock="127.0.9.0/24")["Vpc"]["VpcId"]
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
        self.instances = dict[str, str]()  # by the member's name

    def hook(self, name: str, timeout_s: int = 1_800, transition: str = TERMINATING) -> None:
        """One more, or the same with other settings."""
        self.scaling.put_lifecycle_hook(
            AutoScalingGroupName="shop",
            LifecycleHookName=name,
            LifecycleTransition=transition,
            HeartbeatTimeout=timeout_s,
        )

    def add(self, name: str, state: str = "InService") -> Member:
        """One instance more, which answers."""
        at = HostPort(f"127.0.9.{10 + len(self.instances)}", self.port)
        member = self._stack.enter_context(running(Member(name, at=at)))
        made = self._ec2.run_instances(
            ImageId=IMAGE, MinCount=1, MaxCount=1, SubnetId=self._subnet, PrivateIpAddress=at.host
        )
        self.instances[name] = made["Instances"][0]["InstanceId"]
        self.scaling.attach_instances(AutoScalingGroupName="shop", InstanceIds=[self.instances[name]])
        self.set(name, state)
        return member

    def set(self, name: str, state: str) -> None:
        """Its lifecycle state."""
        for each in _group().instance_states:
            if each.instance.id == self.instances[name]:
                each.lifecycle_state = state

    def scale_in(self, name: str) -> None:
        """By that one."""
        self.scaling.terminate_instance_in_auto_scaling_group(
            InstanceId=self.instances[name], ShouldDecrementDesiredCapacity=True
        )

    def has(self, name: str) -> bool:
        """It hasn't ended."""
        return self.instances[name] in [each.instance.id for each in _group().instance_states]

    def kit(self, hook: str | None = HOOK, **settings: Any) -> HaproxyKit:
        """A new one, as after an agent's restart; its HAProxy ends with the test."""
        table = PoolTable(
            members_by="group:shop", port=self.port, balance="round-robin", check_path="/health", **settings
        )
        parameters = HaproxyParameters(listen=(self.at,), pool=Pool("shop", table), lifecycle_hook=hook)
        made = HaproxyKit(parameters, self.tools)
        self._stack.callback(lambda: asyncio.run(made.force_remove()))
        return made

    def are(self, *states: str) -> Callable[[], bool]:
        """Whether HAProxy has the members so."""
        return lambda: tuple(each.state for each in seen(self.tools).members) == states

    def calls(self, operation: str) -> int:
        """How often AWS was asked that."""
        return sum(each.operation == operation for each in self.server.control.journal())

    def looked(self, times: int = 7) -> Callable[[], bool]:
        """Whether the kit has looked so often from now on: that takes longer than a member is quiet."""
        before = self.calls(FIND)
        return lambda: self.calls(FIND) >= before + times


def _group() -> Any:
    return autoscaling_backends[DEFAULT_ACCOUNT_ID][REGION].autoscaling_groups["shop"]


@pytest.fixture
def group(
    aws_server: AwsServer, at_once: None, agent: Agent, tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Group]:
    """Without instances. AWS is asked at each look, and four looks are a quiet time."""
    monkeypatch.setattr(discovery, "EVERY_S", 0.0)
    monkeypatch.setattr(haproxy_kit, "LOOK_S", 0.05)
    monkeypatch.setattr(leaving, "QUIET_S", 0.2)
    with ExitStack() as stack:
        yield Group(aws_server, replace(tools, aws=agent.aws), stack)


def test_no_client_notices_that_the_group_shrinks(group: Group, agent: Agent) -> None:
    goes, _ = group.add("app-01"), group.add("app-02")
    kit, session = group.kit(affinity="active"), dict[str, str]()

    async def serve(clients: ThreadPoolExecutor) -> None:
        await kit.restore()
        assert ask(group.at, cookies=session) == "app-01"
        with Visitor(lambda: ask(group.at)) as visitor:
            await until(kit.attend(), lambda: {*visitor.answers} == {"app-01", "app-02"})
            group.scale_in("app-01")
            await until(kit.attend(), group.are("draining", "up"))
            await until(kit.attend(), group.looked())
            assert group.has("app-01"), "its clients may come again"

            goes.answers.clear()
            slow = clients.submit(ask, group.at, "/slow", session)
            await until(kit.attend(), lambda: "/slow" in goes.asked)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(leaving, "SESSION_IDLE_S", 0.2)
                await until(kit.attend(), group.looked())
                assert group.has("app-01"), "a request is under way"
                goes.answers.set()
                assert (slow.result(), goes.asked[-1]) == ("app-01", "/slow")
                await until(kit.attend(), lambda: not group.has("app-01"))
            goes.shutdown()
            goes.server_close()
            await until(kit.attend(), group.are("up"))
            assert ask(group.at, cookies=session) == "app-02"
        assert (visitor.errors, group.told) == ([], [])

    with ThreadPoolExecutor(1) as clients:
        agent.run(serve(clients))


def test_the_last_member_serves_until_a_new_one_is_in_service_and_answers(group: Group, agent: Agent) -> None:
    group.add("app-01")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        with Visitor(lambda: ask(group.at)) as visitor:
            group.scale_in("app-01")
            group.add("app-02", "Pending:Wait")
            await until(kit.attend(), group.looked())
            assert group.are("up")()
            assert group.has("app-01")
            group.set("app-02", "InService")
            await until(kit.attend(), lambda: not group.has("app-01"))
            await until(kit.attend(), lambda: visitor.answers[-1:] == ["app-02"])
        assert visitor.errors == []

    agent.run(serve())


def test_an_instance_in_two_pools_ends_only_when_both_are_done_with_it(group: Group, agent: Agent) -> None:
    goes, _ = group.add("app-01"), group.add("app-02")
    given = group.kit().parameters
    rule = RoutingRule("images", RuleTable(paths=("/images/*",), answer="pool images"))
    pool = replace(given.pool, rules=(rule,), others=(replace(given.pool, name="images"),))
    kit = HaproxyKit(replace(given, pool=pool), group.tools)

    async def serve(clients: ThreadPoolExecutor) -> None:
        await kit.restore()
        goes.answers.clear()
        slow = [clients.submit(ask, group.at, "/images/a") for _ in range(2)]
        await until(kit.attend(), lambda: goes.asked)
        group.scale_in("app-01")
        await until(kit.attend(), group.are("draining", "up"))
        await until(kit.attend(), group.looked(14))  # each look asks for both pools
        assert group.has("app-01"), "a request of the other pool is under way"
        goes.answers.set()
        await until(kit.attend(), lambda: not group.has("app-01"))
        assert {each.result() for each in slow} == {"app-01", "app-02"}

    with ThreadPoolExecutor(2) as clients:
        agent.run(serve(clients))


def test_a_member_in_standby_is_drained_and_comes_back(group: Group, agent: Agent) -> None:
    group.add("app-01")
    group.add("app-02")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        group.set("app-01", "Standby")
        await until(kit.attend(), group.are("draining", "up"))
        await until(kit.attend(), group.looked())
        group.set("app-01", "InService")
        await until(kit.attend(), group.are("up", "up"))

    agent.run(serve())
    assert not group.calls(COMPLETE)


def test_a_hook_is_completed_by_its_own_balancer_in_service_alone(group: Group, agent: Agent) -> None:
    group.add("app-01")
    group.add("app-02")
    group.hook("save-logs")
    group.scale_in("app-01")

    async def completes(calls: int) -> None:
        attends = asyncio.create_task(group.kit().attend())
        await until(asyncio.sleep(20), lambda: group.calls(COMPLETE) >= calls)
        await until(asyncio.wait_for(attends, None), group.looked())
        assert group.calls(COMPLETE) == calls

    async def serve() -> None:
        await until(group.kit().stand_by(), group.looked(2))
        await until(group.kit().stand_by(), group.are("draining", "up"))
        await until(group.kit().stand_by(), group.looked())
        await group.kit().restore()
        await until(group.kit(hook=None).attend(), group.looked())
        deposed = HaproxyKit(group.kit().parameters, replace(group.tools, authority=Brief(0)))
        await until(deposed.attend(), group.looked())
        assert not group.calls(COMPLETE)

        group.server.control.set_faults(Rule(operation=COMPLETE, fault="error", status=503, left=1))
        await completes(2)  # it is said again after a failure
        await completes(3)  # and once more by the next agent

    agent.run(serve())
    assert [each.waits_for for each in _group().instance_states[:1]] == [{"save-logs"}]


@pytest.mark.parametrize("silent", [FIND, STATES])
def test_nothing_changes_while_aws_doesnt_answer(silent: str, group: Group, agent: Agent) -> None:
    for name in ("app-01", "app-02", "app-03"):
        group.add(name)
    group.scale_in("app-01")

    async def serve() -> None:
        await group.kit(hook=None).restore()
        await until(group.kit(hook=None).attend(), group.are("draining", "up", "up"))
        group.server.control.set_faults(Rule(operation=silent, fault="error", status=503))
        group.scale_in("app-02")
        with Visitor(lambda: ask(group.at)) as visitor:
            for _ in range(3):  # as many looks as in ten minutes, by three agents
                await until(group.kit(hook=None).attend(), group.looked())
            assert group.are("draining", "up", "up")()
            group.server.control.set_faults()
            await until(group.kit(hook=None).attend(), group.are("draining", "draining", "up"))
        assert (visitor.errors, group.told) == ([], [])

    agent.run(serve())


def test_a_group_grows_while_only_auto_scaling_doesnt_answer(group: Group, agent: Agent) -> None:
    group.add("app-01")
    kit = group.kit()

    async def serve() -> None:
        await kit.restore()
        group.add("app-02", "Pending:Wait")
        group.server.control.set_faults(Rule(operation=STATES, fault="error", status=503))
        await until(kit.attend(), lambda: ask(group.at) == "app-02")
        group.server.control.set_faults()
        await until(kit.attend(), group.are("up", "draining"))

    agent.run(serve())


def test_its_policy_is_enough_and_is_for_its_group_alone(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.add("app-01")
    group.add("app-02")
    group.scale_in("app-01")
    home = Home(region=REGION, account=DEFAULT_ACCOUNT_ID)
    policy = document(HaproxyKit.permissions(group.kit().parameters), home)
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
    group.server.control.set_habits(REAL)
    group.server.control.enforce_iam(enforced=True)
    with closing(Agent()) as agent:
        group.tools = replace(group.tools, aws=agent.aws)
        kit = group.kit()
        agent.run(kit.restore())
        assert agent.run(kit.validate()) == []
        agent.run(until(kit.attend(), lambda: not group.has("app-01")))
    assert iam.denied == []


def test_a_hook_that_cant_drain_is_noted_with_the_command_that_mends_it(group: Group, agent: Agent) -> None:
    group.hook("short", timeout_s=300)
    group.hook("launch", transition="autoscaling:EC2_INSTANCE_LAUNCHING")
    assert agent.run(group.kit("short").validate()) == []
    for hook, words in {"short": "waits 300 s", "launch": "has no hook", "other": "has no hook"}.items():
        (found,) = agent.run(group.kit(hook, affinity="active").validate())
        assert (words in found.problem, found.note) == (True, True)
        assert f"--lifecycle-hook-name {hook} " in found.remedy


def test_a_hook_needs_a_group() -> None:
    pool = Pool("shop", PoolTable(members_by="tag:pool=shop", port=80))
    with pytest.raises(BadParameter, match="group:NAME"):
        HaproxyParameters(listen=(free_place(),), pool=pool, lifecycle_hook=HOOK)
