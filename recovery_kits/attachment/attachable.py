"""EC2 API calls that describe, attach, detach and validate an EBS volume or a network interface."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from agent.aws import AwsError, AwsFault
from recovery_kits.attachment.move import Attachment, CannotMoveError, describe_holder
from recovery_kits.aws.dry_run import denied_changes
from recovery_kits.contract import Finding, Tools


@dataclass(frozen=True, kw_only=True)
class Description:
    """A snapshot of a volume or network interface, parsed from an EC2 Describe response."""

    zone: str
    attachment: Attachment | None
    blocker: tuple[str, str] | None  # The problem and remedy if the kit cannot attach it to any node.
    detach_command: str  # The AWS CLI command that detaches it from its current instance.
    # The AWS CLI command that turns off DeleteOnTermination, or "" if that flag is already off.
    retain_command: str


class Attachable(ABC):
    """Base class for a volume or network interface, which EC2 attaches to one instance at a time.

    EC2 names the operations of both types consistently, so the names are derived from `resource_type`. For
    example, "volume" gives describe_volumes, VolumeIds and attach_volume. `last_description` caches the
    result of the most recent Describe call.
    """

    resource_type: ClassVar[
        str
    ]  # The type as it appears in EC2 operation names, such as "network_interface".
    id_key: ClassVar[str]  # The kit parameter that contains the object's ID.
    slot_key: ClassVar[str]  # The kit parameter that selects the slot: a device name or device index.
    multi_zone_remedy: ClassVar[
        str
    ]  # The remedy to suggest if the nodes are in different availability zones.

    def __init__(self, object_id: str, slot: str | int, tools: Tools) -> None:
        self.id, self._slot, self._tools = object_id, slot, tools
        self._api_name = self.resource_type.title().replace("_", "")
        self.last_description: Description | None = None

    @abstractmethod
    def parse(self, entry: Mapping[str, Any]) -> Description:
        """Parse one entry of the EC2 Describe response for this type of object."""

    @abstractmethod
    def occupied_slots(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Map each device name or index in use on a described instance to the attached object's ID."""

    @abstractmethod
    def attach_arguments(self) -> dict[str, Any]:
        """Return the arguments that the EC2 Attach call needs in addition to the object and instance IDs."""

    @abstractmethod
    def detach_arguments(self, attachment: Attachment) -> dict[str, Any]:
        """Return the arguments of an EC2 Detach call that affects only `attachment`."""

    async def describe(self) -> Description:
        """Fetch the object's description from EC2 and cache it. Raises AwsError if the call fails."""
        arguments: dict[str, Any] = {f"{self._api_name}Ids": [self.id]}
        response = await self._tools.aws.ec2(f"describe_{self.resource_type}s", **arguments)
        # An empty list does not prove that the object was deleted, so it is reported as a server error.
        if not (entries := response[f"{self._api_name}s"]):
            reason = f"EC2 returned an empty response when asked to describe {self.id}"
            raise AwsError(AwsFault.SERVER, f"Describe{self._api_name}s", "EmptyAnswer", text=reason)
        self.last_description = self.parse(entries[0])
        return self.last_description

    async def get_attachment(self) -> Attachment | None:
        """Return the current attachment according to EC2, or None if the object is detached.

        Raises CannotMoveError if the object can never be attached to this node, and AwsError if a call fails.
        """
        zone = (await self._tools.aws.identity()).availability_zone
        description = await self.describe()
        if blocker := self._find_blocker(description, zone):
            raise CannotMoveError("; ".join(blocker))
        return description.attachment

    async def attach(self, instance: str) -> None:
        """Send the EC2 request that attaches the object to `instance`. Raises AwsError if the call fails."""
        await self._tools.aws.ec2(
            f"attach_{self.resource_type}", authority=self._tools.authority, **self._attach_request(instance)
        )

    async def detach(self, attachment: Attachment, *, force: bool = False) -> None:
        """Send the EC2 request that removes exactly this attachment. Raises AwsError if the call fails."""
        arguments = self.detach_arguments(attachment)
        await self._tools.aws.ec2(
            f"detach_{self.resource_type}", authority=self._tools.authority, Force=force, **arguments
        )

    async def findings(self) -> list[Finding]:
        """Report problems that would prevent attaching the object to this node, or cause its deletion.

        Raises AwsError if an EC2 call fails.
        """
        identity = await self._tools.aws.identity()
        try:
            description = await self.describe()
        except AwsError as error:
            if error.kind is not AwsFault.NOT_FOUND:
                raise
            command = f"aws ec2 describe-{self.resource_type}s".replace("_", "-")
            problem = f"{self.id} does not exist in this region"
            return [Finding(problem, f"correct {self.id_key}; `{command}` lists the existing IDs")]
        if blocker := self._find_blocker(description, identity.availability_zone):
            return [Finding(*blocker)]
        detach_request = self.detach_arguments(description.attachment or Attachment(identity.instance_id, ""))
        changes = [(f"attach_{self.resource_type}", self._attach_request(identity.instance_id))]
        if all(detach_request.values()):  # A detached network interface has no attachment ID to dry-run with.
            changes.append((f"detach_{self.resource_type}", detach_request))
        return [
            *await self._slot_findings(identity.instance_id),
            *await self._holder_findings(description, identity.instance_id),
            *await denied_changes(self._tools.aws, changes),
        ]

    def _attach_request(self, instance: str) -> dict[str, Any]:
        return {f"{self._api_name}Id": self.id, "InstanceId": instance, **self.attach_arguments()}

    def _find_blocker(self, description: Description, zone: str) -> tuple[str, str] | None:
        """Return the problem and remedy if the object cannot be attached in `zone`, otherwise None."""
        if description.zone != zone:
            return (
                f"{self.id} is in {description.zone} and cannot be attached to this node, which is in {zone}",
                self.multi_zone_remedy,
            )
        return description.blocker

    async def _slot_findings(self, own_instance: str) -> list[Finding]:
        """Report another object that occupies the configured device name or index on this instance."""
        response = await self._tools.aws.ec2("describe_instances", InstanceIds=[own_instance])
        remedy = f"set {self.slot_key} to a value that is not in use on this node"
        return [
            Finding(
                f"{other} already uses {self.slot_key.replace('_', ' ')} {self._slot} on {own_instance}",
                remedy,
            )
            for group in response["Reservations"]
            for instance in group["Instances"]
            if (other := self.occupied_slots(instance).get(self._slot, self.id)) != self.id
        ]

    async def _holder_findings(self, description: Description, own_instance: str) -> list[Finding]:
        """Report an attachment to an instance outside the hierarchy, or with DeleteOnTermination set."""
        attachment, findings = description.attachment, list[Finding]()
        if attachment is None:
            return []
        if attachment.instance != own_instance:
            holder = await describe_holder(self._tools.aws.ec2, attachment.instance, own_instance)
            if reason := holder.detach_blocker(self._tools):
                findings.append(Finding(f"{self.id} {reason}", description.detach_command))
        if description.retain_command:
            problem = f"{self.id} will be deleted when {attachment.instance} is terminated"
            findings.append(Finding(problem, description.retain_command))
        return findings
