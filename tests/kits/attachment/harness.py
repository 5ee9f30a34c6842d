"""Shared harness for the `ebs` and `eni` kits: nodes in one availability zone of the fake AWS."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pytest

from agent.aws import AwsError, Machine
from agent.core.enums import Health
from recovery_kits.contract import ALWAYS, Authority, Check, Finding, Kit, Run, Site, Tools
from tests.aws_server import REGION, AwsServer, World
from tests.aws_server.fixtures import KEY
from tests.aws_server.world import IMAGE
from tests.kits.aws_harness import Agent, FixedIdentitySession

if TYPE_CHECKING:
    from mypy_boto3_ec2 import EC2Client

ADDRESSES = {"db-01": "10.0.3.4", "db-03": "10.0.3.5"}  # The cluster nodes, both in zone a.
NON_NODE_ADDRESS = "10.0.3.99"  # An instance in the same subnet that is not a cluster node.


@dataclass
class NodeAws(FixedIdentitySession):
    """The AWS session of one node. Its identity is fixed, because all nodes of a test share one fake IMDS."""

    away: AwsError | None = None  # If set, the instance metadata lookup fails with this error.

    async def identity(self) -> Machine:
        """Return this node's instance identity, or raise the injected metadata error."""
        if self.away:
            raise self.away
        return self.machine


@dataclass
class Zone:
    """The nodes db-01 and db-03 and an unrelated instance ("stranger"), in zone a of the reference
    cluster.
    """

    server: AwsServer
    world: World
    agent: Agent
    instances: dict[str, str]  # name -> id
    logged: list[str] = field(default_factory=list)

    def tools(self, node: str, run: Run, authority: Authority = ALWAYS, zone: str = "a") -> Tools:
        """Build the tools that a kit on `node` receives."""
        machine = Machine(
            instance_id=self.instances[node],
            region=REGION,
            availability_zone=f"{REGION}{zone}",
            interfaces={},
        )
        aws: Any = NodeAws(self.agent.aws, machine)
        site = Site(nodes={name: (address,) for name, address in ADDRESSES.items()})
        log = self.logged.append
        return Tools(tag="res", node=node, run=run, aws=aws, authority=authority, site=site, log=log)

    @contextmanager
    def ec2_client(self) -> Iterator[EC2Client]:
        """Clear all injected faults, and yield an EC2 client for setting up or inspecting the test's
        state.
        """
        self.server.control.set_faults()
        with closing(self.server.ec2()) as client:
            yield client

    @contextmanager
    def stub_response(self, operation: str, response: dict[str, Any]) -> Iterator[None]:
        """Stub the response that the kits get for an EC2 operation, for states that moto cannot produce."""
        real_ec2 = self.agent.aws.ec2

        async def stub(called: str, **parameters: Any) -> dict[str, Any]:
            return response if called == operation else await real_ec2(called, **parameters)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.agent.aws, "ec2", stub)
            yield

    @contextmanager
    def record_calls(self) -> Iterator[list[dict[str, Any]]]:
        """Yield a list that records the kits' EC2 calls with their parameters, except for Describe calls."""
        real_ec2, calls = self.agent.aws.ec2, list[dict[str, Any]]()

        async def record(operation: str, **parameters: Any) -> dict[str, Any]:
            if not operation.startswith("describe_"):
                calls.append({"operation": operation} | parameters)
            return await real_ec2(operation, **parameters)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.agent.aws, "ec2", record)
            yield calls

    def stop(self, node: str) -> None:
        """Stop the node's EC2 instance."""
        with self.ec2_client() as client:
            client.stop_instances(InstanceIds=[self.instances[node]])

    def operations(self) -> list[str]:
        """Return the names of the EC2 operations that the kits have called, in order."""
        calls = self.server.control.journal()
        return [call.operation.removeprefix("ec2:") for call in calls if call.key == KEY]

    def changes(self) -> list[str]:
        """Return the names of the mutating EC2 operations that the kits have called, in order."""
        return [name for name in self.operations() if not name.startswith("Describe")]


class FakeAttachable(ABC):
    """A volume or network interface that the kits move between nodes. Each node has a separate fake root."""

    key: ClassVar[str]  # The kit parameter that holds the object's id.
    describe_operation: ClassVar[str]  # The EC2 operations that describe, attach and detach the object.
    attach_operation: ClassVar[str]
    detach_operation: ClassVar[str]
    response_key: ClassVar[str]  # The key of the list in the Describe response.
    state: ClassVar[str]  # The key of the state in an attachment.
    missing_id: ClassVar[str]  # A well-formed id that does not exist.
    detach_command: ClassVar[str]  # The start of the AWS CLI command that detaches the object.
    multi_zone_kit: ClassVar[str]  # The kit to recommend when the nodes are in different zones.
    program: ClassVar[str]  # The program that `remove` runs.
    retain_command_suffix: ClassVar[str]  # The end of the AWS CLI command that disables DeleteOnTermination.

    id: str
    name: str  # The device name that the kit displays.

    def __init__(self, zone: Zone, folder: Path) -> None:
        self.zone, self._folder = zone, folder

    def root(self, node: str) -> Path:
        """Return the directory that the node's kit uses as its filesystem root."""
        return self._folder / node

    @abstractmethod
    def serve(self, node: str) -> None:
        """Put the node's device into the state that a restore leaves."""

    @abstractmethod
    def show(self, node: str) -> None:
        """Make the device appear on the node."""

    @abstractmethod
    def hide(self, node: str) -> None:
        """Make the device disappear from the node."""

    @abstractmethod
    def command_count(self, node: str) -> int:
        """Return how many commands the node's kit has run."""

    @abstractmethod
    def attach(self, node: str) -> None:
        """Attach the object to the node's instance directly, without the kit."""

    @abstractmethod
    def attachment(self, description: dict[str, Any]) -> dict[str, Any]:
        """Return the attachment in the object's EC2 description, or {} if there is none."""

    @abstractmethod
    def missing_device_message(self, node: str) -> str:
        """Return the message that the kit reports when the device is missing on the node."""

    def describe_response(self, **changes: Any) -> dict[str, Any]:
        """Return the object's Describe response with `changes` applied.

        The keyword `attachment` holds changes to the attachment instead of the object.
        """
        attachment_changes = changes.pop("attachment", {})
        with self.zone.ec2_client() as client:
            response = getattr(client, snake_case(self.describe_operation))(
                **{f"{self.response_key[:-1]}Ids": [self.id]}
            )
        (description,) = response[self.response_key]
        description.update(changes)
        self.attachment(description).update(attachment_changes)
        return dict(response)

    def attached_to(self) -> str | None:
        """Return the name of the instance that the object is attached to. Also clear all injected faults."""
        (description,) = self.describe_response()[self.response_key]
        names = {instance: name for name, instance in self.zone.instances.items()}
        return names.get(self.attachment(description).get("InstanceId", ""))

    @abstractmethod
    def kit(
        self, node: str, *, authority: Authority = ALWAYS, in_zone: str = "a", **changes: Any
    ) -> Kit[Any]:
        """Create the node's kit. `changes` overrides the default parameters."""

    def restore(self, node: str, **changes: Any) -> None:
        """Run the kit's restore on the node."""
        self.zone.agent.run(self.kit(node, **changes).restore())

    def remove(self, node: str, **changes: Any) -> None:
        """Run the kit's remove on the node."""
        self.zone.agent.run(self.kit(node, **changes).remove())

    def check(self, node: str, **changes: Any) -> Check:
        """Run the kit's quick check on the node and return the result."""
        return self.zone.agent.run(self.kit(node, **changes).quick_check())

    def health(self, node: str) -> Health:
        """Run the kit's quick check on the node and return only the health."""
        return self.check(node).health

    def validate(self, node: str, **changes: Any) -> list[Finding]:
        """Run the kit's validation on the node and return the findings."""
        return self.zone.agent.run(self.kit(node, **changes).validate())


def snake_case(operation: str) -> str:
    """Convert an AWS operation name to boto3's spelling, such as DescribeVolumes to describe_volumes."""
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in operation).lstrip("_")


def make_zone(server: AwsServer, world: World, agent: Agent) -> Zone:
    """Launch db-03 and an unrelated instance in the subnet of the reference cluster's db-01."""
    zone = Zone(server, world, agent, {"db-01": world.node("db-01").instance_id})
    with zone.ec2_client() as client:
        for name, address in (("db-03", ADDRESSES["db-03"]), ("stranger", NON_NODE_ADDRESS)):
            zone.instances[name] = client.run_instances(
                ImageId=IMAGE,
                InstanceType="t3.medium",
                MinCount=1,
                MaxCount=1,
                SubnetId=world.subnets["db-01-0"],
                PrivateIpAddress=address,
            )["Instances"][0]["InstanceId"]
    return zone
