"""Harness that runs the `target-group` kit synchronously on one node of the reference cluster."""

from collections.abc import Sequence
from contextlib import closing
from typing import Any

from agent.aws import AwsError, Machine
from recovery_kits.contract import ALWAYS, Authority, Tools
from recovery_kits.target_group import TargetGroupKit, TargetGroupParameters
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent, KitDriver, no_command

PORT = 443
ELB = "elasticloadbalancing"


class NodeAws:
    """A wrapper for the agent's AWS session that reports one node's identity, or an injected metadata
    error.
    """

    def __init__(self, agent: Agent, machine: Machine | AwsError) -> None:
        self.machine, self.ec2, self.call = machine, agent.aws.ec2, agent.aws.call
        self.refresh_identity = self.identity

    async def identity(self) -> Machine:
        """Return the node's instance identity, or raise the injected error."""
        if isinstance(self.machine, AwsError):
            raise self.machine
        return self.machine


class Node(KitDriver):
    """The node `name` of the reference cluster, whose `target-group` kit uses `agent`'s loop and AWS
    session.
    """

    def __init__(
        self, agent: Agent, world: World, groups: Sequence[str], name: str, authority: Authority = ALWAYS
    ) -> None:
        self.agent, self.groups = agent, tuple(groups)
        self.instances = tuple(node.instance_id for node in world.nodes)
        node = world.node(name)
        self.instance = node.instance_id
        machine = Machine(
            instance_id=node.instance_id,
            region=world.region,
            availability_zone=node.availability_zone,
            interfaces={},
        )
        self.aws, self.lines = NodeAws(agent, machine), list[str]()
        self._tools = Tools("targets", name, no_command, self.aws, authority, log=self.lines.append)

    def kit(self, **changes: Any) -> TargetGroupKit:
        """Create a kit for all target groups and instances. `changes` overrides the default parameters."""
        defaults: dict[str, Any] = {"target_groups": self.groups, "port": PORT, "instances": self.instances}
        return TargetGroupKit(TargetGroupParameters(**(defaults | changes)), self._tools)


def registered(server: AwsServer, groups: Sequence[str]) -> list[list[str]]:
    """Return the ids of the targets in each group."""
    with closing(server.elbv2()) as client:
        responses = [client.describe_target_health(TargetGroupArn=group) for group in groups]
    return [
        [entry["Target"]["Id"] for entry in response["TargetHealthDescriptions"]] for response in responses
    ]


def register(server: AwsServer, group: str, target: str, port: int = PORT) -> None:
    """Register a target outside the kit, as an operator would."""
    with closing(server.elbv2()) as client:
        client.register_targets(TargetGroupArn=group, Targets=[{"Id": target, "Port": port}])
